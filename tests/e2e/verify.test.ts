/** Tests that `marmot verify` finds and repairs uncaptured writes while applications keep writing. */
import assert from "node:assert/strict";
import { sqliteShell } from "../harness/applications/app.ts";
import { type Cluster, isolatedClusterTests, type TestNode, waitUntil } from "../harness/processes/cluster.ts";
import { type ProgramResult, runProgram } from "../harness/runner/process.ts";
import { marmotCommand } from "../harness/runner/runtime.ts";
import { soakOnly } from "../harness/runner/soak.ts";
import { HIDDEN_ROWID } from "../harness/applications/unreplicated_table.ts";

const EXIT_DIFFERENT = 1;
/** A generous timeout, because digest requests queue behind application writes on a busy machine. */
const VERIFY_TIMEOUT_MS = 150_000;
const ROWS = 5_000;
const PREPARE = `PRAGMA journal_mode = WAL; CREATE TABLE page(name TEXT PRIMARY KEY, visits);
  CREATE TABLE other(id INTEGER PRIMARY KEY, body UNIQUE);
  WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ${ROWS})
  INSERT INTO page SELECT printf('p%04d', i), 0 FROM n`;

const testWithTwoNodes = isolatedClusterTests({ prepare: PREPARE });
const testWithThreeNodes = isolatedClusterTests({ prepare: PREPARE, nodes: 3 });

const verify = ({ path }: TestNode, ...args: string[]): Promise<ProgramResult> =>
  runProgram([...marmotCommand(), "verify", "--db-path", path, ...args], { timeoutMs: VERIFY_TIMEOUT_MS });

/** Runs SQL with triggers disabled, so that Marmot does not capture the changes. */
const writeWithoutTriggers = ({ path }: TestNode, sql: string) =>
  sqliteShell(path, `.dbconfig enable_trigger off\n${sql};\n`);

/** Runs `body` while every node's application writes, including to rows near the ones that differ. */
async function withConcurrentWrites({ nodes }: Cluster, body: () => Promise<void>): Promise<void> {
  const writerScript = `import threading
over = connect.__self__.over = threading.Event()
def write():
    db = connect()
    for i in range(10**9):
        if over.wait(0.2): return
        db.execute("UPDATE page SET visits = visits + 1 WHERE name = ?", ("p%04d" % (i % 40 + 1),))
        db.execute("INSERT OR REPLACE INTO other VALUES (?, ?)", (i % 30, i % 37))
writer = connect.__self__.writer = threading.Thread(target=write, daemon=True)
writer.start()`;
  await Promise.all(nodes.map(({ app }) => app.python(writerScript)));
  try {
    await body();
  } finally {
    await Promise.all(nodes.map(({ app }) => app.python("app = connect.__self__\napp.over.set()\napp.writer.join()")));
  }
}

soakOnly(testWithTwoNodes)(
  "finds uncaptured changes during concurrent writes and repairs them from the chosen node",
  async (cluster) => {
    const { a, b } = cluster;
    await writeWithoutTriggers(
      b,
      "UPDATE page SET visits = -1 WHERE name = 'p0100'; DELETE FROM page WHERE name = 'p4000'",
    );
    await withConcurrentWrites(cluster, async () => {
      const { code, stdout, stderr } = await verify(a, "--json");
      assert.equal(code, EXIT_DIFFERENT, stderr);
      const { differing, nodes, silent } = JSON.parse(stdout);
      assert.deepEqual(differing.map(({ key }: { key: unknown }) => key), [{ name: "p0100" }, { name: "p4000" }]);
      const { id, name } = nodes.find(({ name }: { name: string }) => name.endsWith("b.db"));
      assert.deepEqual([differing[1].nodes[id], silent], ["missing", []]);

      const repaired = await verify(a, "--repair", "--from", name);
      assert.equal(repaired.code, 0, repaired.stdout + repaired.stderr);
    });
    await cluster.converged();
    assert.deepEqual(await a.app.run("SELECT * FROM page WHERE name IN ('p0100', 'p4000')"), [["p0100", -1]]);
    const readComparisonStatus = async () => {
      const { stdout } = await runProgram([...marmotCommand(), "status", "--db-path", a.path]);
      return /^compared +[\d,]+ rows? at .*: identical on all nodes$/m.exec(stdout)?.[0] ?? assert.fail(stdout);
    };
    const before = await readComparisonStatus();

    await b.stop();
    const withoutPeer = await verify(a);
    assert.equal(withoutPeer.code, EXIT_DIFFERENT);
    assert.match(
      withoutPeer.stdout,
      /b\.db did not respond\. If it is permanently lost, run: marmot forget --db-path \S+ \w{8}\nNothing was compared/,
    );
    assert.equal(await readComparisonStatus(), before);
  },
);

testWithThreeNodes(
  "identifies the only node with a different row and changes nothing until a repair is requested",
  async (cluster) => {
    const { a, b, c } = cluster;
    await writeWithoutTriggers(b, "UPDATE page SET visits = -1 WHERE name = 'p0100'");
    let name: string | undefined;
    // On a busy machine, a node may respond too late to be included in the comparison.
    await waitUntil("all nodes have responded and the report identifies b", async () => {
      const { code, stdout } = await verify(a);
      assert.equal(code, EXIT_DIFFERENT);
      name = /page: only (\S*b\.db) has different rows/.exec(stdout)?.[1];
      return name !== undefined;
    });
    assert.equal(await c.app.value("SELECT visits FROM page WHERE name = 'p0100'"), 0);
    const repaired = await verify(a, "--repair", "--from", name!);
    assert.equal(repaired.code, 0, repaired.stdout + repaired.stderr);
    await cluster.converged();
    assert.equal(await c.app.value("SELECT visits FROM page WHERE name = 'p0100'"), -1);
  },
);

const testWithExcludedTables = isolatedClusterTests({
  localSchemas: true,
  prepare: `PRAGMA journal_mode = WAL; CREATE TABLE page(name TEXT PRIMARY KEY);
    CREATE TABLE keyless(v, ${HIDDEN_ROWID});
    CREATE TABLE cache(name TEXT PRIMARY KEY); CREATE VIRTUAL TABLE search USING fts5(body)`,
  args: ["--exclude", "cache"],
});

testWithExcludedTables("lists every table that was not compared, with the reason", async (cluster) => {
  const { a, b } = cluster;
  await a.app.run("CREATE TABLE Draft(name TEXT PRIMARY KEY)");
  await cluster.captured(["Draft"], [a]);
  await a.app.run("INSERT INTO page VALUES ('home')");
  await waitUntil("the row has arrived", async () => await b.app.value("SELECT count(*) FROM page") === 1);
  const { code, stdout } = await verify(a);
  assert.equal(code, 0, stdout);
  assert.match(stdout, /^cache was not compared: excluded by --exclude$/m);
  assert.match(stdout, /^keyless was not compared: it has no primary key/m);
  assert.match(stdout, /^search was not compared: it is a virtual table/m);
  assert.match(stdout, /^Draft was not compared on \S*b\.db: /m);
  assert.match(stdout, /of 1 table on 2 nodes: no difference\.\nNot compared: 4 tables/);
  const { notCompared } = JSON.parse((await verify(a, "--json")).stdout);
  assert.deepEqual(notCompared.map(({ table }: { table: string }) => table), ["cache", "Draft", "keyless", "search"]);
  assert.equal(notCompared[0].reason, "excluded by --exclude");
  assert.deepEqual(JSON.parse((await verify(a, "--json", "--table", "page")).stdout).notCompared, []);
  await b.app.run("CREATE TABLE Draft(name TEXT PRIMARY KEY)");
});
