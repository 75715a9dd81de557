/** Tests that AUTOINCREMENT is remembered: for new and rebuilt tables, on all nodes, and from before the first start. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { cleanUp } from "../../src/node/admin/cleanup.ts";
import {
  disableAutomaticAutoincrement,
  enableAutoincrement,
  enableAutoincrementEverywhere,
} from "../../src/node/admin/id_report.ts";
import { waitUntil } from "../harness/cluster.ts";
import { corePair } from "../harness/core_pair.ts";
import { memoryCluster, type MemoryMember } from "../harness/memory_cluster.ts";
import { schemaPair } from "../harness/schema_pair.ts";

const ALL_TABLES = { include: [], exclude: [] };
const TRIAL = "CREATE TABLE trial(id INTEGER NOT NULL, label TEXT, PRIMARY KEY (id))";
const REBUILD = `BEGIN; CREATE TABLE _alembic_tmp_trial(id INTEGER NOT NULL, label TEXT NOT NULL, PRIMARY KEY (id));
  INSERT INTO _alembic_tmp_trial SELECT * FROM trial; DROP TABLE trial;
  ALTER TABLE _alembic_tmp_trial RENAME TO trial; COMMIT`;
const CONVERTED =
  "SELECT group_concat(name ORDER BY name) FROM sqlite_schema WHERE sql LIKE '% AUTOINCREMENT%' AND name NOT GLOB '__marmot__*'";

function waitForConverted(member: MemoryMember, tables: string): Promise<void> {
  return waitUntil(`${tables} have AUTOINCREMENT`, () => Promise.resolve(member.value(CONVERTED) === tables));
}

test("the fix reaches running and returning nodes, and covers new and rebuilt tables", async () => {
  await using cluster = await memoryCluster();
  const members = [cluster.add(TRIAL), cluster.add(TRIAL), cluster.add(TRIAL)] as const;
  const [a, , c] = members;
  for (const member of members) await member.start();
  await c.stop();
  assert.deepEqual(await enableAutoincrementEverywhere(a.path, ALL_TABLES), ["trial"]);
  await c.start();
  for (const member of members) await waitForConverted(member, "trial");
  for (const { app } of members) app.exec(`${REBUILD}; CREATE TABLE study(id INTEGER PRIMARY KEY)`);
  for (const member of members) await waitForConverted(member, "study,trial");
  const insert = "INSERT INTO trial(label) VALUES ('x') RETURNING id";
  assert.equal(new Set(members.map((member) => member.value(insert))).size, 3);
  assert.equal(a.value("PRAGMA integrity_check"), "ok");

  disableAutomaticAutoincrement(c.path);
  const policy = "SELECT value ->> 'all' FROM __marmot__node WHERE name = 'autoincrement'";
  await waitUntil("node a has adopted the setting", () => Promise.resolve(a.value(policy) === 0));
  a.app.exec("CREATE TABLE later(id INTEGER PRIMARY KEY)");
  const isCaptured = "SELECT count(*) > 0 FROM sqlite_schema WHERE type = 'trigger' AND tbl_name = 'later'";
  await waitUntil("the new table is captured", () => Promise.resolve(a.value(isCaptured) === 1));
  assert.equal(a.value(CONVERTED), "study,trial");
});

test("a fix made before the first start is remembered, and skips tables whose IDs cannot collide", async () => {
  await using cluster = await memoryCluster();
  const a = cluster.add(`${TRIAL}; INSERT INTO trial VALUES (7, 'old'); CREATE TABLE cache(id INTEGER PRIMARY KEY);
    CREATE TABLE detail(trial INTEGER PRIMARY KEY REFERENCES trial); CREATE TABLE migrations(id INTEGER PRIMARY KEY)`);
  assert.deepEqual(await enableAutoincrementEverywhere(a.path, { include: [], exclude: ["cache"] }), ["trial"]);
  a.app.exec(REBUILD);
  await a.start({ exclude: ["cache"] });
  assert.equal(a.value(CONVERTED), "trial");
  assert.ok(Number(a.value("INSERT INTO trial(label) VALUES ('new') RETURNING id")) > 7);
  assert.equal(a.value("SELECT count(*) FROM sqlite_schema WHERE type = 'view'"), 0);
  await waitUntil("the registry has the setting", () => Promise.resolve(cluster.registry.entries.has("autoincrement")));
});

test("converts more tables than fit in one transaction, and cleanup removes the stored request", async () => {
  await using cluster = await memoryCluster();
  const a = cluster.add(Array.from({ length: 101 }, (_, i) => `CREATE TABLE t${i}(id INTEGER PRIMARY KEY)`).join(";"));
  assert.equal((await enableAutoincrementEverywhere(a.path, ALL_TABLES)).length, 101);
  assert.deepEqual(await cleanUp({ dbPath: a.path, force: false }), { removed: ["__marmot__autoincrement"] });
});

test("a table that was converted by name is converted again after a rebuild, and other tables are not", async () => {
  await using pair = await corePair(`${TRIAL}; CREATE TABLE other(id INTEGER PRIMARY KEY)`);
  enableAutoincrement(pair.a.node.db.path, "TRIAL");
  pair.a.run("INSERT INTO trial(label) VALUES ('before')");
  await pair.converged("trial");
  pair.a.run(REBUILD);
  await pair.converged("trial");
  assert.deepEqual(pair.a.rows(CONVERTED), [["trial"]]);
});

test("replicated schemas converge with AUTOINCREMENT when a node without the setting rebuilds a table", async () => {
  await using pair = await schemaPair(TRIAL);
  const { a, b } = pair;
  await pair.replicate();
  await enableAutoincrementEverywhere(a.node.db.path, ALL_TABLES);
  b.run("INSERT INTO trial(label) VALUES ('kept')");
  await pair.replicate("trial");
  assert.deepEqual(b.rows(CONVERTED), [["trial"]]);
  b.run(REBUILD);
  await pair.replicate("trial");
  for (const member of [a, b]) {
    assert.deepEqual(member.rows(CONVERTED), [["trial"]]);
    assert.deepEqual(member.rows("SELECT \"notnull\" FROM pragma_table_info('trial') WHERE name = 'label'"), [[1]]);
    assert.deepEqual(member.rows("SELECT label FROM trial"), [["kept"]]);
    assert.deepEqual(pair.problems(member), []);
  }
});
