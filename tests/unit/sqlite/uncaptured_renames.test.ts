/** Tests which changes to a table without capture triggers count as renames. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { readSchemaObjects } from "../../../src/sqlite/ddl/schema_objects.ts";
import { assignStableIds } from "../../../src/sqlite/ddl/stable_ids.ts";
import { followUncapturedRenames } from "../../../src/sqlite/ddl/uncaptured_renames.ts";
import { openDatabase } from "../../../src/sqlite/driver/connection.ts";
import { identifyByName } from "../../../src/sqlite/image/schema_step.ts";

const ORIGINS = {
  "ALTER TABLE t RENAME b TO x": "t: a,b,c",
  "ALTER TABLE t RENAME b TO x; ALTER TABLE t RENAME c TO y; ALTER TABLE t ADD z": "t: a,b,c,new",
  "DELETE FROM t; ALTER TABLE t RENAME c TO x": "t: a,b,c",
  "ALTER TABLE t RENAME TO u": "t: a,b,c",
  "ALTER TABLE t DROP c; ALTER TABLE t ADD x TEXT": "t: a,b,new",
  "ALTER TABLE t DROP b; ALTER TABLE t ADD x TEXT": "t: a,c,new",
  "DROP TABLE t; CREATE TABLE u(a)": "new: new",
};

for (const [migration, origins] of Object.entries(ORIGINS)) {
  test(`after ${migration}, the table continues ${origins}`, () => {
    using db = openDatabase(":memory:");
    db.exec("CREATE TABLE t(a PRIMARY KEY, b TEXT, c TEXT); INSERT INTO t VALUES (1, NULL, 'value')");
    const before = readSchemaObjects(db);
    db.exec(migration);
    const after = readSchemaObjects(db);
    const known = followUncapturedRenames(db, identifyByName(before).names, { before, after }, () => false);
    const [table] = Object.values(assignStableIds(after, known, () => "new"));
    assert.equal(`${table!.id}: ${Object.values(table!.columns)}`, origins);
  });
}
