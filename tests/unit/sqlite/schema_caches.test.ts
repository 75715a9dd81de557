/** Tests that what is derived from a schema is reused only while its source is unchanged. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { EMPTY_SCHEMA, readAppliedSchema, writeAppliedSchema } from "../../../src/schema/cluster_schema.ts";
import { createInternalTables } from "../../../src/sqlite/catalog/internal_tables.ts";
import { readSchema, readSchemaTables } from "../../../src/sqlite/catalog/introspect.ts";
import { RejectedInputError } from "../../../src/sqlite/catalog/statement_check.ts";
import { createLogSql } from "../../../src/sqlite/changelog/triggers.ts";
import { checkSchemaState } from "../../../src/sqlite/ddl/record_check.ts";
import { openDatabase } from "../../../src/sqlite/driver/connection.ts";

const TABLE_SQL = "CREATE TABLE t(id INTEGER PRIMARY KEY, v)";

test("tables are described again after a migration or its rollback, but not for a new change log", () => {
  using db = openDatabase(":memory:");
  db.exec(TABLE_SQL);
  const { tables } = readSchema(db, true);
  db.exec(createLogSql(tables.get("t")!));
  assert.equal(readSchemaTables(db), tables);
  db.exec("BEGIN; ALTER TABLE t ADD COLUMN w");
  assert.deepEqual(readSchemaTables(db).get("t")!.columns, ["id", "v", "w"]);
  db.exec("ROLLBACK; ALTER TABLE t ADD COLUMN x");
  assert.deepEqual(readSchemaTables(db).get("t")!.columns, ["id", "v", "x"]);
});

test("a schema that skips tables without a primary key does not hide them from later reads", () => {
  using db = openDatabase(":memory:");
  db.exec("CREATE TABLE keyless(v)");
  assert.deepEqual([...readSchema(db, false).tables.keys()], []);
  assert.deepEqual([...readSchemaTables(db).keys()], ["keyless"]);
});

test("the applied schema is decoded again only after it has changed", () => {
  using db = openDatabase(":memory:");
  createInternalTables(db, new Set());
  writeAppliedSchema(db, { ...EMPTY_SCHEMA, version: 1 });
  assert.equal(readAppliedSchema(db).objects, readAppliedSchema(db).objects);
  writeAppliedSchema(db, { ...EMPTY_SCHEMA, version: 2 });
  assert.equal(readAppliedSchema(db).version, 2);
});

test("an accepted definition is still rejected under another name or type, every time", () => {
  const table = { type: "table", name: "t", table: "t", sql: TABLE_SQL };
  checkSchemaState({ objects: [table], names: {} });
  for (const object of [{ ...table, name: "u" }, { ...table, type: "view" }, { ...table, name: "u" }]) {
    assert.throws(() => checkSchemaState({ objects: [object], names: {} }), RejectedInputError);
  }
});
