/** Tests installing capture triggers in several batches. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { dropInternalObjects } from "../../src/sqlite/catalog/internal_tables.ts";
import { logName } from "../../src/sqlite/changelog/triggers.ts";
import { install } from "../../src/sqlite/install/install.ts";
import { isPartlyInstalled } from "../../src/sqlite/install/installed_state.ts";
import { corePair } from "../harness/core_pair.ts";

const TABLES = ["t0", "t1", "t2"];

function schemaOf(tables: readonly string[]): string {
  const statements = tables.map((table) =>
    `CREATE TABLE ${table}(id INTEGER PRIMARY KEY AUTOINCREMENT, v); INSERT INTO ${table} VALUES (1, 0);`
  );
  return `PRAGMA synchronous = OFF; BEGIN; ${statements.join("")} COMMIT`;
}

for (const backfill of [false, true]) {
  test(`resumes an interrupted first installation ${backfill ? "with" : "without"} backfill`, async () => {
    await using pair = await corePair(schemaOf(TABLES), { backfill });
    const { a } = pair;
    dropInternalObjects(a.node.db);
    const patterns = { include: [], exclude: [] };
    const newId = (digits: number) => "a".repeat(digits);
    install(a.node.db, { patterns, rowidTables: false, backfill, shards: 1, newId, lastScannedSeq: () => 0 }, 1);
    assert.ok(isPartlyInstalled(a.node.db));
    a.restart();
    assert.ok(!isPartlyInstalled(a.node.db));
    for (const table of TABLES) {
      assert.deepEqual(a.rows(`SELECT count(*) FROM "${logName(table)}" WHERE op > 0`), [[backfill ? 1 : 0]], table);
    }
  });
}

test("replicates rows written between the batches that install a migration", async () => {
  await using pair = await corePair(schemaOf(TABLES));
  const { a, b } = pair;
  for (const member of [a, b]) {
    for (const table of TABLES) member.run(`ALTER TABLE ${table} ADD COLUMN extra`);
    member.run(schemaOf(["added"]));
  }
  const tables = [...TABLES, "added"];
  while (!a.node.engine.install(undefined, 1)) {
    for (const table of tables) a.run(`INSERT INTO ${table}(v) VALUES (1)`);
    for (const table of TABLES) a.run(`UPDATE ${table} SET extra = coalesce(extra, 0) + 1`);
  }
  await pair.converged(...tables);
  for (const table of tables) assert.deepEqual(b.rows(`SELECT count(*) FROM ${table}`), [[4]], table);
});

test("adopts an ID partition only with the last batch of its triggers", async () => {
  await using pair = await corePair(schemaOf(Array.from({ length: 60 }, (_, index) => `t${index}`)));
  const { engine } = pair.a.node;
  const countTriggers = () => pair.a.rows("SELECT count(*) FROM sqlite_schema WHERE type = 'trigger'");
  const whole = { place: 0, of: 2, block: 64, holder: "a" };
  const half = { ...whole, of: 4 };
  assert.equal(engine.useIdPartition(whole, {}), true);
  const triggers = countTriggers();
  assert.equal(engine.useIdPartition(half, {}), false);
  assert.deepEqual([engine.ids.partition, countTriggers()], [whole, triggers]);
  assert.equal(engine.useIdPartition(half, {}), true);
  assert.deepEqual([engine.ids.partition, countTriggers()], [half, triggers]);
});
