/** Tests starting, stopping, cloning and cleaning up a node, and its status report. */
import assert from "node:assert/strict";
import { App } from "../harness/applications/app.ts";
import {
  type Cluster,
  clusterTests,
  isolatedClusterTests,
  type TestNode,
  waitUntil,
} from "../harness/processes/cluster.ts";
import { runProgram, startProgram } from "../harness/runner/process.ts";
import { marmotCommand } from "../harness/runner/runtime.ts";

const LOCK_HELD_S = 4;
const CONFLICT = 5;
const REFUSED = 6;
const PREPARE =
  "PRAGMA journal_mode = WAL; CREATE TABLE t(id TEXT PRIMARY KEY, v); CREATE TABLE __user(id INTEGER PRIMARY KEY)";

const sharedTest = clusterTests({ prepare: PREPARE });
const test = isolatedClusterTests({ prepare: PREPARE });
const localSchemaTest = isolatedClusterTests({ prepare: PREPARE, localSchemas: true });

const marmot = (node: TestNode, ...args: string[]) => runProgram([...marmotCommand(), ...args, "--db-path", node.path]);

interface Status {
  readonly running: boolean;
  readonly node: string;
  readonly connected: boolean;
  readonly shards: readonly { stream: string; cursor: number; end: number }[];
  readonly pending: readonly { table: string; entries: number }[];
  readonly parked: readonly { table: string }[];
  readonly excluded: readonly { name: string; reason: string }[];
}

async function readStatusReport(node: TestNode): Promise<Status> {
  const result = await marmot(node, "status", "--json");
  assert.equal(result.code, 0, result.stderr);
  return JSON.parse(result.stdout);
}

test("publishes captured changes and exits gracefully on SIGTERM", async ({ a, b, converged }) => {
  // Nodes that have not joined yet also count as converged. Replicating a row proves that node a is ready to publish.
  await a.app.script("INSERT INTO t VALUES ('first', 1)");
  await converged();
  await a.app.script(
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 5000) INSERT INTO t SELECT i, 'row' FROM n",
  );
  // If the shutdown exceeds Marmot's own timeout, it forces an exit with a nonzero code.
  assert.equal(await a.stop(), 0, a.log);
  assert.doesNotMatch(a.log, /forcing exit/);
  await waitUntil("b has all rows", async () => await b.app.value("SELECT count(*) FROM t") === 5001, { nodes: [b] });
  await a.start();
  await converged();
});

sharedTest(
  "resumes replication after an application holds the write lock for several seconds",
  async ({ a, b, nodes, converged }) => {
    await using holder = await b.startExtraApp();
    const held = holder.python(`db.execute("BEGIN IMMEDIATE")
db.execute("INSERT INTO t VALUES ('held', 1)")
time.sleep(${LOCK_HELD_S})
db.execute("COMMIT")`);
    await a.app.script("INSERT INTO t VALUES ('meanwhile', 1)");
    await held;
    await converged();
    for (const node of nodes) await node.assertRunning();
    assert.equal(await a.app.value("SELECT count(*) FROM t WHERE id IN ('held', 'meanwhile')"), 2);
  },
);

sharedTest("a long-running read transaction does not block replication", async ({ a, b, converged }) => {
  await using reader = await b.startExtraApp();
  await reader.script("BEGIN; SELECT count(*) FROM t");
  await a.app.script("INSERT INTO t VALUES ('new', 1)");
  await converged();
  assert.equal(await reader.value("SELECT count(*) FROM t WHERE id = 'new'"), 0);
});

sharedTest(
  "rejects a second process on the same database without disrupting the first",
  async ({ a, b, converged }) => {
    const second = await marmot(a, ...a.args);
    assert.equal(second.code, CONFLICT, second.stderr);
    assert.match(second.stderr, /another Marmot process is using this database/);
    await a.app.script("INSERT INTO t VALUES ('still', 1)");
    await converged();
    assert.equal(await b.app.value("SELECT count(*) FROM t WHERE id = 'still'"), 1);
  },
);

sharedTest("rejects a plain copy of a running node's database without disrupting that node", async (cluster) => {
  const { a, b, folder, converged } = cluster;
  await converged();
  await a.app.run("VACUUM INTO ?", folder.file("copy.db"));
  const copied = await runProgram([...marmotCommand(), "--db-path", folder.file("copy.db"), ...a.args]);
  assert.equal(copied.code, CONFLICT, copied.stderr);
  assert.match(copied.stderr, /marmot clone/);
  await a.app.script("INSERT INTO t VALUES ('still going', 1)");
  await converged();
  assert.equal(await b.app.value("SELECT count(*) FROM t WHERE id = 'still going'"), 1);
  await a.assertRunning();
});

async function cloneNode(cluster: Cluster, source: TestNode, name: string): Promise<TestNode> {
  const cloning = await marmot(source, "clone", "--to", cluster.folder.file(`${name}.db`));
  assert.equal(cloning.code, 0, cloning.stderr);
  return await cluster.addNode(name);
}

test("a clone taken during writes receives all rows and replicates in both directions", async (cluster) => {
  const { a, b, converged } = cluster;
  const writing = a.app.python(`for i in range(1500):
    db.execute("INSERT INTO t VALUES (?, randomblob(200))", ("a" + str(i),))
    time.sleep(0.001)`);
  const c = await cloneNode(cluster, a, "c");
  await c.app.script("INSERT INTO t VALUES ('before the start', 1)");
  await c.start();
  await b.app.script("INSERT INTO t VALUES ('of b', 1)");
  await c.app.script("INSERT INTO t VALUES ('of c', 1)");
  await writing;
  await converged();
  assert.equal(await b.app.value("SELECT count(*) FROM t"), 1_503);
  assert.notEqual((await readStatusReport(c)).node, (await readStatusReport(a)).node);
});

test("a clone of a stopped node can join the cluster", async (cluster) => {
  const { a, b, converged } = cluster;
  await a.app.script("INSERT INTO t VALUES ('x', 1)");
  await converged();
  await b.stop();
  const c = await cloneNode(cluster, b, "c");
  await a.app.script("INSERT INTO t VALUES ('while away', 1)");
  await b.start();
  await c.start();
  await c.app.script("DELETE FROM t WHERE id = 'x'");
  await converged();
  assert.equal(await a.app.value("SELECT count(*) FROM t"), 1);
});

test("clone fails if a stopped source has pending changes", async (cluster) => {
  const { a, server, folder, converged } = cluster;
  await converged();
  await server!.stop();
  await a.app.script("INSERT INTO t VALUES ('pending', 1)");
  await a.stop();
  const cloning = await marmot(a, "clone", "--to", folder.file("c.db"));
  assert.notEqual(cloning.code, 0, cloning.stdout);
  assert.match(cloning.stderr, /have not been read back/);
  await assert.rejects(
    App.start(folder.file("c.db")).then(async (app) => {
      await using _ = app;
      await app.run("SELECT * FROM t");
    }),
  );
});

localSchemaTest(
  "clone copies again if the source drops a column while its pending changes are being read back",
  async (cluster) => {
    const { a, server, folder, captured, converged } = cluster;
    await converged();
    await server!.stop();
    await a.app.script("INSERT INTO t VALUES ('pending', 'of a column that is dropped')");
    const path = folder.file("c.db");
    await using cloning = await startProgram([...marmotCommand(), "clone", "--to", path, "--db-path", a.path]);
    await cloning.waitFor("waiting for the source to read back");
    await a.app.script("ALTER TABLE t DROP COLUMN v");
    await captured(["t"], [a]);
    await server!.restart();
    assert.equal((await cloning.exited).code, 0, cloning.stderr);
    await using copy = await App.start(path);
    assert.equal(await copy.value("SELECT count(*) FROM pragma_table_info('t') WHERE name = 'v'"), 0);
  },
);

test("clone succeeds if only Marmot's internal schema changes while it waits", async (cluster) => {
  const { a, server, folder, converged } = cluster;
  await converged();
  await server!.stop();
  await a.app.script("INSERT INTO t VALUES ('pending beside', 1)");
  await using cloning = await startProgram([
    ...marmotCommand(),
    "clone",
    "--to",
    folder.file("d.db"),
    "--db-path",
    a.path,
  ]);
  await cloning.waitFor("waiting for the source to read back");
  await a.app.script("CREATE TABLE __marmot__of_a_moment(a); DROP TABLE __marmot__of_a_moment");
  await server!.restart();
  assert.equal((await cloning.exited).code, 0, cloning.stderr);
});

test("--cleanup removes and lists Marmot's objects, and fails while Marmot runs or changes are pending", async (cluster) => {
  const { a, server, converged } = cluster;
  await converged();
  const whileRunning = await marmot(a, "--cleanup");
  assert.equal(whileRunning.code, CONFLICT, whileRunning.stderr);
  await server!.stop();
  await a.app.script("INSERT INTO t VALUES ('pending', 1)");
  await a.stop();
  const pending = await marmot(a, "-cleanup");
  assert.equal(pending.code, REFUSED, pending.stderr);
  assert.match(pending.stderr, /--force/);
  const cleaned = await marmot(a, "cleanup", "--force", "--json");
  assert.equal(cleaned.code, 0, cleaned.stderr);
  assert.match(cleaned.stdout, /__marmot__t_change_log/);
  const remaining = await a.app.run("SELECT name FROM sqlite_schema WHERE name LIKE '\\_\\_%' ESCAPE '\\'");
  assert.deepEqual(remaining, [["__user"]]);
  assert.equal(await a.app.value("SELECT count(*) FROM t"), 1);
  assert.equal(await a.app.value("PRAGMA integrity_check"), "ok");
});

localSchemaTest(
  "status reports shards, pending and parked changes, excluded tables and whether Marmot is running",
  async (cluster) => {
    const { a, b, server, converged, settled, schema } = cluster;
    await schema("CREATE TABLE django_migrations(id INTEGER PRIMARY KEY)", { uncaptured: ["django_migrations"] });
    await a.app.script("INSERT INTO t VALUES ('x', 1)");
    await converged();
    // The status file is written at most twice per second.
    await waitUntil("status is up to date", async () => {
      const { connected, excluded } = await readStatusReport(a);
      return connected && excluded.length > 0;
    }, { nodes: [a] });
    const before = await readStatusReport(a);
    assert.equal(before.running, true);
    assert.deepEqual(before.pending, []);
    assert.deepEqual(before.shards.map(({ stream, cursor, end }) => [stream, cursor === end, cursor > 0]), [[
      "marmot-changes-1",
      true,
      true,
    ]]);
    assert.deepEqual(before.excluded.map(({ name }) => name), ["django_migrations"]);
    await a.app.script("ALTER TABLE t ADD COLUMN extra; INSERT INTO t VALUES ('y', 2, 3)");
    await waitUntil("b parks the change", async () => (await b.app.replicationState()).parked > 0, { nodes: [b] });
    assert.deepEqual((await readStatusReport(b)).parked.map(({ table }) => table), ["t"]);
    // Node b may have received the change before node a has read it back.
    await settled({ nodes: [a] });
    await server!.stop();
    await a.app.script("INSERT INTO t VALUES ('z', 3, 4)");
    await waitUntil("a reports that it is disconnected", async () => !(await readStatusReport(a)).connected, {
      nodes: [a],
    });
    assert.deepEqual((await readStatusReport(a)).pending, [{ table: "t", entries: 1 }]);
    const text = await marmot(a, "status");
    assert.match(text.stdout, /^Not healthy: (broker|shard marmot-changes-1): .*^pending +1 \(t 1\)$/ms);
    await a.stop();
    assert.equal((await readStatusReport(a)).running, false);
  },
);

test("--backfill publishes the first node's existing rows only once", async ({ a, b, folder }) => {
  for (const node of [a, b]) await node.stop();
  const [first, second] = [folder.file("first.db"), folder.file("second.db")];
  await using firstApp = await App.start(first);
  await using secondApp = await App.start(second);
  for (const app of [firstApp, secondApp]) await app.script("CREATE TABLE t(id TEXT PRIMARY KEY, v)");
  await firstApp.script("INSERT INTO t VALUES ('already there', 1), ('too', 2)");
  const args = [...a.args, "--stream-prefix", "other", "--subject-prefix", "other"];
  const backfill = [...marmotCommand(), "--db-path", first, "--backfill", ...args];
  await using firstRun = await startProgram(backfill);
  // If the empty database created the cluster, the one with rows would be rejected.
  await firstRun.waitFor(/ connected broker=/);
  await using joined = await startProgram([...marmotCommand(), "--db-path", second, ...args]);
  const bothHaveRows = (rows: number) => async () =>
    await firstApp.value("SELECT count(*) FROM t") === rows && await secondApp.value("SELECT count(*) FROM t") === rows;
  await waitUntil(`the existing rows are replicated: ${joined.output}`, bothHaveRows(2));
  await secondApp.script("DELETE FROM t WHERE id = 'too'");
  await waitUntil("the delete is replicated", bothHaveRows(1));
  assert.equal((await firstRun.stop()).code, 0);
  await using secondRun = await startProgram(backfill);
  await secondApp.script("INSERT INTO t VALUES ('later', 1)");
  await waitUntil(`the later row is replicated: ${secondRun.output}`, bothHaveRows(2));
});
