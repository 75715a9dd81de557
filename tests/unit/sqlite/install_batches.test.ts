/** Tests installing capture triggers in several batches. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { dropInternalObjects } from "../../../src/sqlite/catalog/internal_tables.ts";
import { MAX_TRIGGERS_BY_DDL } from "../../../src/sqlite/catalog/trigger_writer.ts";
import { isUndoTrigger, logName } from "../../../src/sqlite/changelog/triggers.ts";
import { BusyError, interceptWrites, transaction } from "../../../src/sqlite/driver/connection.ts";
import { install } from "../../../src/sqlite/install/install.ts";
import { isPartlyInstalled } from "../../../src/sqlite/install/installed_state.ts";
import { corePair, type CorePairOptions } from "../../harness/in_process/core_pair.ts";
import { StatementLog } from "../../harness/observers/statement_log.ts";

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

/** Returns a pair after a migration that adds `count` tables and is not installed yet. */
async function createMigratedPair(count: number, options: CorePairOptions) {
  const pair = await corePair(schemaOf(TABLES), options);
  const added = Array.from({ length: count }, (_, index) => `added${index}`);
  for (const member of [pair.a, pair.b]) member.run(schemaOf(added));
  return { ...pair, added };
}

test("reads the schema once and visits each table once, however many batches an installation has", async () => {
  const log = new StatementLog();
  await using pair = await createMigratedPair(10, { wrap: log.wrap });
  log.clear();
  let batches = 1;
  while (!pair.a.node.engine.install(undefined, 1)) batches++;
  assert.equal(batches, pair.added.length);
  assert.equal(log.count(/pragma_table_xinfo/).statements, 1);
  assert.equal(log.count(/^SAVEPOINT/).statements, TABLES.length + pair.added.length);
  await pair.converged(...pair.added);
});

test("revisits the finished tables if the schema or the merge policy changes between batches", async () => {
  await using pair = await createMigratedPair(4, {});
  const { a } = pair;
  const { engine } = a.node;
  assert.equal(engine.install(undefined, 1), false);
  a.run("ALTER TABLE t0 ADD COLUMN extra");
  while (!engine.install(undefined, 1));
  assert.deepEqual(engine.mapping.logs.get("t0")!.shape.columns, ["id", "v", "extra"]);
  a.run(schemaOf(["late0", "late1"]));
  assert.equal(engine.install(undefined, 1), false);
  engine.configure({ mergePolicy: { mode: "column", tables: [] } });
  while (!engine.install(undefined, 1));
  assert.ok([...engine.installed.names.tables.values()].every(({ shape }) => shape?.merge !== undefined));
});

test("repeats a batch that was rolled back", async () => {
  await using pair = await createMigratedPair(4, {});
  const { db, engine } = pair.a.node;
  assert.equal(engine.install(undefined, 1), false);
  const hooks = interceptWrites(db, {
    beforeCommit: () => {
      throw new BusyError("locked");
    },
  });
  assert.throws(() => engine.install(undefined, 1), BusyError);
  hooks[Symbol.dispose]();
  while (!engine.install(undefined, 1));
  for (const table of pair.added) pair.a.run(`INSERT INTO ${table} VALUES (2, 0)`);
  await pair.converged(...pair.added);
});

test("creates and drops the triggers of many tables without a statement for each", async () => {
  const log = new StatementLog();
  await using pair = await createMigratedPair(MAX_TRIGGERS_BY_DDL + 1, { wrap: log.wrap });
  const { a, b, added } = pair;
  for (const { node } of [a, b]) node.engine.configure({ undo: true });
  log.clear();
  while (!a.node.engine.install(undefined, 100));
  assert.equal(log.count(/^CREATE TRIGGER/).statements, 0);

  // A small schema gets its triggers from statements.
  await using small = await corePair(schemaOf(["added7"]));
  small.a.node.engine.configure({ undo: true });
  small.a.node.install();
  const triggers = "SELECT name, sql FROM sqlite_schema WHERE type = 'trigger' AND tbl_name = 'added7' ORDER BY rowid";
  assert.deepEqual(a.rows(triggers), small.a.rows(triggers));
  await pair.converged();
  for (const table of added) a.run(`UPDATE ${table} SET v = 1`);
  await pair.converged();
  assert.deepEqual(added.flatMap((table) => b.rows(`SELECT v FROM ${table}`)), added.map(() => [1]));

  log.clear();
  transaction(a.node.db, "IMMEDIATE", () => dropInternalObjects(a.node.db));
  assert.equal(log.count(/^DROP TRIGGER/i).statements, 0);
  a.run("UPDATE added7 SET v = 2");
  assert.deepEqual(a.rows("SELECT name FROM sqlite_schema WHERE name GLOB '__marmot__*'"), []);
  assert.deepEqual(a.rows("PRAGMA integrity_check"), [["ok"]]);
});

test("skips only the table whose trigger SQLite rejects, also among many", async () => {
  await using pair = await createMigratedPair(MAX_TRIGGERS_BY_DDL + 1, {});
  const { a } = pair;
  // This trigger has the name of a capture trigger that is not its table's first.
  a.run(`CREATE VIEW v AS SELECT 1;
    CREATE TRIGGER __marmot__added1_delete INSTEAD OF INSERT ON v BEGIN SELECT 1; END`);
  a.node.install();
  assert.deepEqual(a.node.installed.excluded.map(({ name }) => name), ["added1"]);
  assert.match(a.node.installed.excluded[0]!.reason, /already exists/);
  assert.deepEqual(a.rows("SELECT name FROM sqlite_schema WHERE type = 'trigger' AND tbl_name = 'added1'"), []);
  a.run("UPDATE added1 SET v = 1; UPDATE added2 SET v = 2");
  assert.deepEqual(a.rows(`SELECT count(*) FROM "${logName("added2")}" WHERE op > 0`), [[2]]);
});

test("a table that SQLite rejects later also loses its undo triggers", async () => {
  await using pair = await corePair(schemaOf(TABLES));
  const { a } = pair;
  a.node.engine.configure({ undo: true });
  a.node.install();
  const listTriggers = () => a.rows("SELECT name FROM sqlite_schema WHERE type = 'trigger' AND tbl_name = 't0'").flat();
  assert.ok(listTriggers().some((name) => isUndoTrigger(String(name))));
  a.run(`DROP TRIGGER __marmot__t0_delete; CREATE VIEW v AS SELECT 1;
    CREATE TRIGGER __marmot__t0_delete INSTEAD OF INSERT ON v BEGIN SELECT 1; END`);
  a.node.install();
  assert.deepEqual(a.node.installed.excluded.map(({ name }) => name), ["t0"]);
  assert.deepEqual(listTriggers(), []);
});
