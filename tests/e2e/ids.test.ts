/** Tests that nodes assign distinct AUTOINCREMENT IDs, and the `marmot ids` command. */
import assert from "node:assert/strict";
import { App } from "../harness/applications/app.ts";
import {
  type Cluster,
  isolatedClusterTests,
  type TestNode,
  waitForLog,
  waitUntil,
} from "../harness/processes/cluster.ts";
import { runProgram } from "../harness/runner/process.ts";
import { marmotCommand } from "../harness/runner/runtime.ts";

const USAGE = 2;
const REFUSED = 6;
const LARGE_ID = 2 ** 30;

const OPTIONS = {
  nodes: 1,
  prepare: `PRAGMA journal_mode = WAL; CREATE TABLE ticket(id INTEGER PRIMARY KEY AUTOINCREMENT, text);
    CREATE TABLE person(id INTEGER PRIMARY KEY, name TEXT DEFAULT 'AUTOINCREMENT' /* , */, age);
    CREATE VIEW adult AS SELECT * FROM person WHERE age >= 18; CREATE TABLE note(id TEXT PRIMARY KEY)`,
};
const test = isolatedClusterTests(OPTIONS);
const manualTest = isolatedClusterTests({ ...OPTIONS, args: ["--ids", "manual"] });

const marmot = (node: TestNode, ...args: string[]) => runProgram([...marmotCommand(), ...args, "--db-path", node.path]);

async function clone(cluster: Cluster, name: string): Promise<TestNode> {
  const cloned = await marmot(cluster.a, "clone", "--to", cluster.folder.file(`${name}.db`));
  assert.equal(cloned.code, 0, cloned.stderr);
  assert.doesNotMatch(cloned.stderr, /WARN/);
  return await cluster.addNode(name);
}

/**
 * Runs single-row and multi-row inserts. Returns the last ID and text of each statement, as the application saw them.
 */
async function insert(app: App, label: string, count = 60): Promise<[id: number, text: string][]> {
  const assigned = await app.python(`told = []
for i in range(${count}):
    texts = [f"${label} {i}.{part}" for part in range(1 if i % 3 else 4)]
    last = db.execute("INSERT INTO ticket(text) VALUES " + ", ".join("(?)" for _ in texts), texts).lastrowid
    told.append([last, texts[-1]])
    time.sleep(0.005)
result = told`);
  return assigned as [number, string][];
}

test("preserves the IDs that applications receive on every node, including a clone that has not started yet", async (cluster) => {
  const { a, converged } = cluster;
  const b = await clone(cluster, "b");
  const c = await clone(cluster, "c");
  const assigned = (await Promise.all([insert(a.app, "a"), insert(b.app, "b"), insert(c.app, "c")])).flat();
  await b.start();
  await c.start();
  assigned.push(...(await Promise.all([insert(a.app, "a again"), insert(b.app, "b again")])).flat());
  await converged();
  for (const [id, text] of assigned) assert.equal(await c.app.value("SELECT text FROM ticket WHERE id = ?", id), text);
  assert.equal(await a.app.value("SELECT count(*) FROM ticket"), 5 * (20 * 4 + 40));
});

test("rejects an --id-block that differs from the first node's", async (cluster) => {
  const b = await clone(cluster, "b");
  const rejected = await marmot(b, ...b.args, "--id-block", "16");
  assert.equal(rejected.code, REFUSED, rejected.stderr);
  assert.match(rejected.stderr, /Use --id-block 64/);
});

manualTest(
  "marmot ids lists tables whose IDs can collide, and adds AUTOINCREMENT while applications run",
  async (cluster) => {
    const { a, converged } = cluster;
    await a.app.script("INSERT INTO person(age) VALUES (17), (18)");
    const b = await clone(cluster, "b");
    await b.start();
    const hasWarned = () => Promise.resolve(/WARN .*marmot ids \S+b\.db --autoincrement TABLE.*person/.test(b.log));
    await waitUntil("b warns that IDs can collide", hasWarned, { nodes: [b] });
    const before = await marmot(a, "ids");
    assert.match(
      before.stdout,
      /^note +IDs are assigned by the application\nperson +IDs can collide across nodes.*\nticket +each node/,
    );
    await using existingConnection = await a.startExtraApp();
    assert.equal(await existingConnection.value("SELECT count(*) FROM adult"), 1);
    for (const node of [a, b]) {
      const result = await marmot(node, "ids", "--autoincrement", "person");
      assert.equal(result.code, 0, result.stderr);
    }
    await existingConnection.script("INSERT INTO person(age) VALUES (1)");
    await b.app.script("INSERT INTO person(age) VALUES (2)");
    await converged();
    assert.equal(await a.app.value("SELECT count(DISTINCT id) FROM person"), 4);
    assert.equal(await a.app.value("SELECT count(*) FROM adult"), 1);
    assert.equal(await a.app.value("PRAGMA integrity_check"), "ok");
    assert.match((await marmot(a, "ids")).stdout, /person +each node assigns distinct IDs/);
    for (const table of ["ticket", "note", "none"]) {
      assert.equal((await marmot(a, "ids", "--autoincrement", table)).code, USAGE);
    }
  },
);

test("status warns when IDs approach the 32-bit limit", async ({ a }) => {
  assert.doesNotMatch((await marmot(a, "status")).stdout, /32-bit/);
  await a.app.run("INSERT INTO ticket VALUES (?, 'imported')", LARGE_ID);
  await waitUntil("status shows the warning", async () => /ticket.*32-bit/.test((await marmot(a, "status")).stdout), {
    nodes: [a],
  });
});

test("reports an overrun block with a command that prevents the next one", async (cluster) => {
  const { a } = cluster;
  await waitForLog(a, /added AUTOINCREMENT.*person/);
  assert.equal((await marmot(a, "ids", "--autoincrement", "person")).code, 0);
  const b = await clone(cluster, "b");
  const bulk = `INSERT INTO person(age) VALUES ${Array(100).fill("(random())").join()};`;
  await a.app.script(bulk);
  await waitForLog(a, /WARN .*table=person rows=100 .*marmot ids .* --block 256/);
  assert.equal((await marmot(a, "ids", "--block", "7")).code, USAGE);
  const enlarged = await marmot(a, "ids", "--block", "256", "--json");
  assert.equal(JSON.parse(enlarged.stdout).block, 256, enlarged.stderr);
  await b.start();
  await cluster.whileFrozen(async () => {
    for (const { app } of [a, b]) await app.script(bulk.repeat(10));
  });
  await cluster.converged();
  assert.equal(await b.app.value("SELECT count(*) FROM person"), 2_100);
});
