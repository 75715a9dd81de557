/**
 * Tests recovery after a schema tool drops Marmot's internal tables. Such tools drop every table that is not in the
 * application's model, but leave the triggers.
 */
import assert from "node:assert/strict";
import { readFileSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { type Cluster, clusterTests, type TestNode, waitForLog, waitUntil } from "../harness/processes/cluster.ts";
import { runProgram } from "../harness/runner/process.ts";
import { marmotCommand } from "../harness/runner/runtime.ts";
import { soakOnly } from "../harness/runner/soak.ts";

const EXIT_REFUSED = 6;
const test = clusterTests({
  prepare: "PRAGMA journal_mode = WAL; CREATE TABLE account(id TEXT PRIMARY KEY, balance); " +
    "CREATE TABLE entry(id INTEGER PRIMARY KEY AUTOINCREMENT, account, amount)",
});

async function dropInternalTables({ app }: TestNode, pattern = "%"): Promise<void> {
  const names = await app.run(
    "SELECT name FROM sqlite_schema WHERE type = 'table' AND name LIKE ?",
    `__marmot__${pattern}`,
  );
  await app.script(names.map(([name]) => `DROP TABLE IF EXISTS "${name}"`).join("; "));
}

/** Tries a write. It reads first, because after this error a connection reloads the schema only on a read. */
async function canWrite({ app }: TestNode, sql: string): Promise<boolean> {
  try {
    await app.run("SELECT count(*) FROM account");
    await app.run(sql);
    return true;
  } catch (error) {
    assert.match(String(error), /no such table: main.__marmot__/);
    return false;
  }
}

/**
 * Waits until every node has the given rows. Changes whose log entries were dropped are repaired by table comparison,
 * which `converged` does not wait for.
 */
async function waitForRows(nodes: readonly TestNode[], rows: readonly unknown[][], entries = 1): Promise<void> {
  const hasRows = async ({ app }: TestNode) =>
    JSON.stringify(await app.run("SELECT * FROM account ORDER BY id")) === JSON.stringify(rows) &&
    await app.value("SELECT count(*) FROM entry") === entries;
  await waitUntil(JSON.stringify(rows), async () => (await Promise.all(nodes.map(hasRows))).every((is) => is), {
    nodes,
  });
}

test("a running node recreates its dropped internal tables and replicates every write", async ({ a, b, converged }) => {
  await a.app.script("INSERT INTO account VALUES ('ada', 1), ('ben', 1), ('cid', 1)");
  await converged();
  const id = await a.app.value("SELECT value FROM __marmot__node WHERE name = 'id'");
  // Write just before the drop, so that some changes are in flight and the rest have not been read yet.
  for (let balance = 2; balance <= 40; balance++) {
    await a.app.run("UPDATE account SET balance = ? WHERE id = 'ada'", balance);
  }
  await a.app.script("DELETE FROM account WHERE id = 'ben'; INSERT INTO entry(account, amount) VALUES ('ada', 38)");
  await dropInternalTables(a);
  const isWritable = () => canWrite(a, "INSERT INTO account VALUES ('dan', 4)");
  await waitUntil("the application can write", isWritable, { nodes: [a] });
  await b.app.script("UPDATE account SET balance = 7 WHERE id = 'cid'");
  await waitForRows([a, b], [["ada", 40], ["cid", 7], ["dan", 4]]);
  await converged();
  assert.equal(await a.app.value("SELECT value FROM __marmot__node WHERE name = 'id'"), id);
  await waitForLog(a, /restored Marmot's internal tables after a tool dropped them/);
});

for (const shutdown of ["stop", "kill"] as const) {
  test(`a node whose internal tables are dropped after a ${shutdown} keeps its rows and replicates its unpublished changes`, async ({ a, b, converged }) => {
    await a.app.script("DELETE FROM account; INSERT INTO account VALUES ('ada', 1), ('ben', 1), ('cid', 1)");
    await converged();
    await a[shutdown]();
    await a.app.script(
      "INSERT INTO account VALUES ('dan', 4); UPDATE account SET balance = 2 WHERE id = 'ada'; DELETE FROM account WHERE id = 'ben'",
    );
    await dropInternalTables(a);
    await b.app.script("UPDATE account SET balance = 7 WHERE id = 'cid'; INSERT INTO account VALUES ('eve', 5)");
    await a.start();
    await waitForRows([a, b], [["ada", 2], ["cid", 7], ["dan", 4], ["eve", 5]]);
    await converged();
  });
}

/** Makes saved positions look like those of a version that published without syncing first. */
const WITHOUT_SYNC = { syncsFirst: undefined };

/**
 * Kills a node after `write`, and resets its saved positions to before it, as if the kill had come between a commit and
 * their update.
 */
async function killWithOldPositions({ a, converged }: Cluster, write: () => Promise<void>, overrides = {}) {
  await a.app.script("DELETE FROM account; INSERT INTO account VALUES ('ada', 0)");
  await converged();
  const path = join(a.folder, "positions.json");
  await a.stop();
  const positions = JSON.parse(readFileSync(path, "utf8"));
  await a.start();
  await write();
  await converged();
  await a.kill();
  writeFileSync(path, JSON.stringify({ ...positions, ...overrides }));
}

for (const [node, positions] of [["rebooted node", { boot: "earlier" }], ["killed node of 0.11", WITHOUT_SYNC]]) {
  test(`a ${node} does not replay its last changes over the writes whose entries were dropped`, async (cluster) => {
    const { a, b } = cluster;
    const write = () => a.app.script("UPDATE account SET balance = 1; INSERT INTO account VALUES ('ben', 1)");
    await killWithOldPositions(cluster, write, positions);
    await a.app.script("UPDATE account SET balance = 2; DELETE FROM account WHERE id = 'ben'");
    await dropInternalTables(a);
    await b.app.script("INSERT INTO account VALUES ('cid', 3)");
    await a.start();
    await waitForRows([a, b], [["ada", 2], ["cid", 3]]);
  });
}

soakOnly(test)("a killed node replays its change that follows another node's change", async (cluster) => {
  const { a, b, converged } = cluster;
  await killWithOldPositions(cluster, async () => {
    await b.app.script("UPDATE account SET balance = 1");
    await converged();
    await a.app.script("UPDATE account SET balance = 2");
  });
  await a.app.script("INSERT INTO account VALUES ('ben', 3)");
  await dropInternalTables(a);
  await a.start();
  await waitForRows([a, b], [["ada", 2], ["ben", 3]]);
});

test("a node replays the last changes of 0.11 after a reboot, because a power failure may have undone them", async (cluster) => {
  const { a, b } = cluster;
  const positions = { ...WITHOUT_SYNC, boot: "earlier" };
  await killWithOldPositions(cluster, () => a.app.script("UPDATE account SET balance = 1"), positions);
  await a.app.script("UPDATE account SET balance = 0; INSERT INTO account VALUES ('ben', 3)");
  await dropInternalTables(a);
  await a.start();
  await waitForRows([a, b], [["ada", 1], ["ben", 3]]);
});

soakOnly(test)("recovers when only some of the internal tables are dropped", async ({ a, b, converged }) => {
  await dropInternalTables(a, "%s");
  await dropInternalTables(b, "account_change_log");
  for (const node of [a, b]) {
    const isWritable = () => canWrite(node, `INSERT INTO account VALUES ('${node.name}', 0)`);
    await waitUntil("the application can write", isWritable, { nodes: [node] });
  }
  await converged();
  assert.equal(await a.app.value("SELECT count(*) FROM account WHERE balance = 0"), 2);
});

test("fails to start if the backup of the internal tables is also missing, and --cleanup makes the database writable", async ({ a, converged }) => {
  await converged();
  await a.stop();
  const rows = await a.app.run("SELECT * FROM account ORDER BY id");
  await dropInternalTables(a);
  rmSync(join(a.folder, "tables.db"));
  const marmot = [...marmotCommand(), "--db-path", a.path];
  const failed = await runProgram([...marmot, ...a.args]);
  assert.equal(failed.code, EXIT_REFUSED, failed.stderr);
  assert.match(failed.stderr, /a tool dropped Marmot's internal tables.*`marmot cleanup \S+\.db`.*marmot clone/);
  assert.equal((await runProgram([...marmot, "--cleanup"])).code, 0);
  assert.deepEqual(await a.app.run("SELECT * FROM account ORDER BY id"), rows);
  await a.app.run("INSERT INTO account VALUES ('written', 1)");
});
