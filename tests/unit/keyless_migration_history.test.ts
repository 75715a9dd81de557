/** Tests the migration history tables that frameworks create without a primary key. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { waitUntil } from "../harness/cluster.ts";
import { corePair } from "../harness/core_pair.ts";
import { memoryCluster } from "../harness/memory_cluster.ts";

const TABLES = ["schema_info", "VersionInfo", "ragtime_migrations", "__migrant_migrations"];

for (const [column, expected] of [["v", 0], ["v NOT NULL UNIQUE", 0], ["v PRIMARY KEY", 1]] as const) {
  test(`${expected ? "replicates" : "excludes"} a history table with the column ${column}`, async () => {
    const schema = TABLES.map((table) => `CREATE TABLE ${table}(${column})`).join(";");
    await using pair = await corePair(schema, { keylessTables: true });
    for (const table of TABLES) pair.a.run(`INSERT INTO ${table} VALUES (1)`);
    await pair.converged();
    for (const table of TABLES) assert.equal(pair.b.rows(`SELECT v FROM ${table}`).length, expected, table);
  });
}

test("a replicated schema carries the history with its migration", async () => {
  const schema = `CREATE TABLE t(id TEXT PRIMARY KEY);
    CREATE TABLE schema_info(version integer DEFAULT 0 NOT NULL); INSERT INTO schema_info VALUES (1)`;
  await using cluster = await memoryCluster();
  const [a, b] = [cluster.add(schema), cluster.add(schema)];
  await a.start({ schema: "replicated" });
  await b.start();
  a.app.exec("BEGIN IMMEDIATE; ALTER TABLE t ADD v; UPDATE schema_info SET version = 2; COMMIT");
  const hasColumn = () => b.value("SELECT count(*) FROM pragma_table_info('t')") === 2;
  await waitUntil("the migration arrives", () => Promise.resolve(hasColumn()));
  assert.equal(b.value("SELECT group_concat(version) FROM schema_info"), "2");
});
