/** Tests what the commands do around a migration under `marmot lock`, with a database that needs the jobs' thread. */
import assert from "node:assert/strict";
import { mkdirSync, readdirSync } from "node:fs";
import { dirname, join } from "node:path";
import { isolatedClusterTests, type TestNode, waitUntil } from "../harness/cluster.ts";
import { describeDatabase, openApplication } from "../harness/migrating_cluster.ts";
import { runProgram, startProgram } from "../harness/process.ts";
import { marmotCommand } from "../harness/runtime.ts";

const SCHEMA = `PRAGMA journal_mode = WAL;
  CREATE TABLE price(id INTEGER PRIMARY KEY AUTOINCREMENT, euros INT, note); INSERT INTO price VALUES (1, 7, 'a');
  CREATE TABLE coupon(code TEXT NOT NULL PRIMARY KEY); INSERT INTO coupon VALUES ('SALE');
  CREATE TABLE schema_migrations(version TEXT PRIMARY KEY);
  CREATE TABLE freed AS SELECT zeroblob(51000000); DROP TABLE freed`;
const RELEASE = `BEGIN IMMEDIATE; CREATE TABLE new__price(id INTEGER PRIMARY KEY AUTOINCREMENT, cents INT, note);
  INSERT INTO new__price SELECT id, 100 * euros, note FROM price; DROP TABLE price; ALTER TABLE new__price RENAME TO price;
  DROP TABLE coupon; CREATE TABLE added(id INT PRIMARY KEY); INSERT INTO schema_migrations VALUES (2);
  PRAGMA user_version = 2; COMMIT`;
const IDLE = "echo application is idle; exec sleep 600";

const test = isolatedClusterTests({ nodes: 2, prepare: SCHEMA, args: ["--schema", "replicated"] });

const marmot = (command: string, { path }: TestNode, ...args: string[]) =>
  runProgram([...marmotCommand(), command, path, ...args]);
const lock = (node: TestNode, sql: string) =>
  marmot("lock", node, "--", "sqlite3", "-cmd", ".timeout 20000", node.path, sql);

async function succeed(running: ReturnType<typeof runProgram>) {
  const { code, stdout, stderr } = await running;
  assert.equal(code, 0, stdout + stderr);
  return stdout;
}

function describe({ path }: TestNode) {
  const db = openApplication(path);
  try {
    return describeDatabase(db);
  } finally {
    db.close();
  }
}

test("a cluster restore undoes a mistaken drop and a whole release, and can itself be undone", async (cluster) => {
  const { a, b, folder } = cluster;
  const store = folder.file("store");
  mkdirSync(store);
  await a.stop();
  await a.start("--store", store);
  await waitUntil("the first snapshot is stored", () => Promise.resolve(readdirSync(store).includes("snapshots")));
  await succeed(lock(b, "INSERT INTO coupon VALUES ('WELCOME')"));
  const [before, time] = [describe(b), new Date().toISOString()];
  await succeed(lock(b, RELEASE));
  await succeed(marmot("wait", b, "--nodes", "all", "--timeout", "90s"));
  const released = describe(a);
  assert.equal(Number(await a.app.value("SELECT cents FROM price")), 700);
  await succeed(marmot("schema", b, "--drop", "coupon"));

  const restore = (...args: string[]) => succeed(marmot("restore", a, "--store", store, "--cluster", ...args));
  await restore("--at", time, "--table", "coupon");
  assert.deepEqual(describe(b), { ...released, coupon: before.coupon });
  const price = ["--at", time, "--table", "price"];
  await assert.rejects(restore(...price), /definition of price has changed.*--force/);
  assert.match(await restore(...price, "--force", "--dry-run"), /price 1\.\nSchema change: redefine price/);
  const output = await restore("--at", time);
  assert.match(output, /Schema change: drop added\nSchema change: redefine price/);
  for (const node of [a, b]) assert.deepEqual(describe(node), before);
  await restore("--snapshot", /--snapshot (\S+)/.exec(output)![1]!);
  assert.deepEqual(describe(b), { ...released, coupon: before.coupon });

  const script =
    'db=$1; shift; sqlite3 -cmd ".timeout 20000" "$db" "DROP TABLE added" && "$@" schema "$db" --drop added && "$@" wait "$db"';
  await succeed(marmot("lock", b, "--", "sh", "-c", script, "sh", b.path, ...marmotCommand()));
  const failed = await lock(b, "ALTER TABLE price RENAME note TO old; SELECT no_such_column");
  assert.match(failed.stderr, /run the DROP COLUMN again/);
  assert.match((await marmot("doctor", b)).stdout, /mostly of free pages[^]*VACUUM/);
});

// With one shard, an image would carry the rows, and no other node would be needed.
const shardedTest = isolatedClusterTests({
  nodes: 2,
  prepare: SCHEMA,
  args: ["--schema", "replicated", "--shards", "2"],
});

shardedTest(
  "no check succeeds while the rows of a table that was rebuilt without the lease are unpublished",
  async (cluster) => {
    const { a, b } = cluster;
    await b.app.run("INSERT INTO coupon VALUES ('WELCOME')");
    await cluster.settled();
    await b.stop();
    await a.app.script(RELEASE);
    await waitUntil(
      "the gap is known",
      async () => /table price\w*: its rows/.test((await marmot("status", a)).stdout),
    );
    const checks = [marmot("wait", a, "--timeout", "2s"), marmot("status", a, "--check"), marmot("doctor", a)];
    for (const { code, stdout, stderr } of await Promise.all(checks)) {
      assert.equal(code, 1);
      assert.match(stdout + stderr, /price/);
    }
    await b.start();
    await succeed(marmot("wait", a, "--nodes", "all", "--timeout", "90s"));
    assert.equal(Number(await b.app.value("SELECT cents FROM price")), 700);
  },
);

test("a snapshot of a site in a locked script uses the lease of that script", async ({ a, b, folder }) => {
  const [store, uploads] = [folder.file("store"), join(dirname(a.path), "uploads")];
  for (const path of [store, uploads]) mkdirSync(path);
  await Promise.all([a.stop(), b.stop()]);
  const options = [...a.args, "--store", store, "--files", uploads];
  await using site = await startProgram([...marmotCommand(), "serve", a.path, ...options, "--", "sh", "-c", IDLE]);
  await site.waitFor("application is idle");
  const { code, stdout, stderr } = await marmot("lock", a, "--", ...marmotCommand(), "snapshot", a.path, "--json");
  assert.equal(code, 0, stderr);
  assert.doesNotMatch(stderr, /no common time/);
  assert.equal(JSON.parse(stdout).databases.length, 1);
});
