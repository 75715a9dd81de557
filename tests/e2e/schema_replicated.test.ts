/** Tests automatic replication of schema changes, which is the default. */
import assert from "node:assert/strict";
import { readFile } from "node:fs/promises";
import { dirname } from "node:path";
import type { Findings } from "../../src/doctor/findings.ts";
import { connectBroker } from "../../src/nats/jetstream_broker.ts";
import { SCHEMA_SETTING_KEY } from "../../src/schema/cluster_schema.ts";
import { createRecordingLog } from "../harness/doubles/recording_log.ts";
import { clusterTests, isolatedClusterTests, type TestNode, waitUntil } from "../harness/processes/cluster.ts";
import { runLines } from "../harness/project/documents.ts";
import { runProgram } from "../harness/runner/process.ts";
import { marmotCommand } from "../harness/runner/runtime.ts";

const test = clusterTests();

/** Runs a command on the node's database, asserts that it succeeds and returns its standard output. */
async function marmot({ path }: TestNode, command: string, ...args: string[]): Promise<string> {
  const { code, stdout, stderr } = await runProgram([...marmotCommand(), command, "--db-path", path, ...args]);
  assert.equal(code, 0, stderr);
  return stdout;
}

const hasTable = (node: TestNode, table: string) => async () => Object.keys(await node.app.dump()).includes(table);

test("replicates a new table and a new column without failing concurrent writes", async ({ a, b, nodes, converged }) => {
  await a.app.script("CREATE TABLE notes(id TEXT PRIMARY KEY, body); INSERT INTO notes VALUES ('a', 'first')");
  await waitUntil("the table exists on b", hasTable(b, "notes"), { nodes });
  const buildWriteScript = (name: string) =>
    `for i in range(300):
    db.execute("INSERT INTO notes(id, body) VALUES (?, ?)", ("${name}" + str(i), i))
    time.sleep(0.005)`;
  await using migrationApp = await b.startExtraApp();
  await Promise.all([
    a.app.python(buildWriteScript("a")),
    b.app.python(buildWriteScript("b")),
    migrationApp.script("ALTER TABLE notes ADD COLUMN tag TEXT DEFAULT 'none'; CREATE INDEX by_tag ON notes(tag)"),
  ]);
  const hasTagColumn = async () => await a.app.value("SELECT count(*) FROM pragma_table_info('notes')") === 3;
  await waitUntil("the column exists on a", hasTagColumn, { nodes });
  await converged();
  assert.equal(await a.app.value("SELECT count(*) FROM notes WHERE tag = 'none'"), 601);
});

test("`marmot schema` reports differences, drops a table on all nodes and switches the schema mode", async ({ a, b, nodes, server }) => {
  const waitForSetting = (expected: string) => {
    const setting = "SELECT value FROM __marmot__node WHERE name = 'schema setting'";
    const isStored = async () => await a.app.value(setting) === expected && await b.app.value(setting) === expected;
    return waitUntil(`both nodes have the setting ${expected}`, isStored, { nodes });
  };
  await waitForSetting("images");
  // A cluster of version 0.8 has this setting until the command below is repeated.
  const broker = await connectBroker({ urls: [server!.url], shards: 1 }, createRecordingLog());
  await SCHEMA_SETTING_KEY.set(broker.registry, "replicated").finally(() => broker.close());
  await waitForSetting("replicated");
  await a.app.script("CREATE TABLE old(id INTEGER PRIMARY KEY); CREATE TABLE other(id INTEGER PRIMARY KEY)");
  await waitUntil("the tables exist on b", hasTable(b, "other"), { nodes });
  await a.app.script("DROP TABLE old");
  const isDropped = async () => /old was dropped on one node/.test(await marmot(a, "schema"));
  await waitUntil("`marmot schema` reports the dropped table", isDropped, { nodes });
  assert.equal(await hasTable(b, "old")(), true);
  const [, drop] = /`(marmot schema \S+b\.db --drop old)`/.exec(await marmot(b, "schema"))!;
  await runLines([drop!], dirname(b.path));
  await waitUntil("the table is dropped on b", async () => !await hasTable(b, "old")(), { nodes });
  const areEqual = async () => JSON.parse(await marmot(b, "schema", "--json")).nodes.every(isEqual);
  await waitUntil("both nodes report equal schemas", areEqual, { nodes });
  assert.match(await marmot(a, "schema", "local"), /each node runs its own migrations/);
  await waitForSetting("local");
  await a.app.script("CREATE TABLE alone(id INTEGER PRIMARY KEY); INSERT INTO alone VALUES (1)");
  await b.marmot!.waitFor("to replicate future schema changes");
  await marmot(a, "schema", "replicated");
  await waitUntil("the table created in local mode exists on b", hasTable(b, "alone"), { nodes });
  await waitForSetting("images");
  await a.app.script("DROP TABLE other");
  await waitUntil("a drop now needs no confirmation", async () => !await hasTable(b, "other")(), { nodes });
});

const isEqual = ({ schema }: { readonly schema: string }) => schema === "equal";

test("`marmot run --once` runs a migration on one node and replicates the result to the others", async ({ nodes, folder }) => {
  for (const node of nodes) assert.equal(await node.stop(), 0);
  const runLogPath = folder.file("ran");
  const migration = `import sqlite3, sys, time
open(${JSON.stringify(runLogPath)}, "a").write("once ")
time.sleep(1)
db = sqlite3.connect(sys.argv[1], timeout=30)
db.executescript("CREATE TABLE migrated(id INTEGER PRIMARY KEY); INSERT INTO migrated VALUES (1)")`;
  const results = await Promise.all(nodes.map(({ path, args }) => {
    const program = ["--", "sh", "-c", 'python3 -c "$MIGRATION" "$DB"'];
    const env = { MIGRATION: migration, DB: path };
    return runProgram([...marmotCommand(), "run", "--once", "--db-path", path, ...args, ...program], { env });
  }));
  for (const { code, stderr } of results) assert.equal(code, 0, stderr);
  assert.equal(await readFile(runLogPath, "utf8"), "once ");
  for (const { app } of nodes) assert.equal(await app.value("SELECT count(*) FROM migrated"), 1);
  for (const node of nodes) await node.start();
});

const localTest = isolatedClusterTests({
  localSchemas: true,
  prepare: `PRAGMA journal_mode = WAL; CREATE TABLE option(name TEXT PRIMARY KEY, value);
    CREATE TABLE product(name TEXT PRIMARY KEY, price, obsolete);
    INSERT INTO option VALUES ('version', 1); INSERT INTO product VALUES ('tea', 2, NULL)`,
});

for (const place of ["on the migrated node", "on the other node"]) {
  localTest(`${place}, doctor's remedy works after it has named a node with other tables`, async (cluster) => {
    const { a, b, nodes, converged } = cluster;
    const listDiffering = async (node: TestNode) => {
      const { stdout } = await runProgram([...marmotCommand(), "doctor", node.path, "--json"]);
      const { findings }: Findings = JSON.parse(stdout);
      return findings.find(({ kind }) => kind === "differing_schemas")?.items.map(({ detail }) => detail) ?? [];
    };
    await a.app.script(`BEGIN IMMEDIATE; CREATE TABLE label(name TEXT PRIMARY KEY); INSERT INTO label VALUES ('new');
      ALTER TABLE product DROP COLUMN obsolete; ALTER TABLE product ADD COLUMN label DEFAULT 'none';
      CREATE INDEX by_label ON product(label); UPDATE product SET price = price * 100, label = 'new';
      UPDATE option SET value = 2; COMMIT`);
    await waitUntil("b parks the rows", async () => (await b.app.replicationState()).parked > 0, { nodes });
    await b.app.script("INSERT INTO product VALUES ('coffee', 300, NULL)");
    assert.match(String(await listDiffering(b)), /^[^,]+a\.db$/);

    await marmot(place === "on the migrated node" ? a : b, "schema", "replicated");
    await waitUntil("the table exists on b", hasTable(b, "label"), { nodes });
    await converged();
    assert.deepEqual(await b.app.run("SELECT * FROM product ORDER BY 1"), [["coffee", 300, "none"], [
      "tea",
      200,
      "new",
    ]]);
    assert.deepEqual(await b.app.run("SELECT value, label.name FROM option, label"), [[2, "new"]]);
    assert.equal(await b.app.value("SELECT count(*) FROM sqlite_schema WHERE name = 'by_label'"), 1);
    assert.deepEqual(await listDiffering(b), []);
  });
}
