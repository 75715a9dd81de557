/** Tests a migration's image that meets the correction of a pending update of a UNIQUE value. */
import assert from "node:assert/strict";
import { DatabaseSync } from "node:sqlite";
import { test } from "node:test";
import { openDatabase } from "../../../src/sqlite/driver/connection.ts";
import { readConflicts } from "../../../src/sqlite/metadata/conflicts.ts";
import { toDisplayValue } from "../../../src/wire/change.ts";
import { writeBlob } from "../../harness/applications/streaming.ts";
import { DiskCluster } from "../../harness/in_process/disk_cluster.ts";

const SCHEMA = `CREATE TABLE post(id INTEGER PRIMARY KEY, slug UNIQUE, state);
  INSERT INTO post VALUES (1, 'old', 'draft')`;

test("a value that a migration's origin has set back replaces an offline node's correction, which is logged", async () => {
  await using cluster = await DiskCluster.create(SCHEMA);
  const [origin, offline] = [await cluster.add({ merge: "column", schema: "replicated" }), await cluster.add()];
  await offline.stop();
  offline.write("UPDATE post SET slug = 'new'");
  await origin.publish("UPDATE post SET state = 'public'");
  await origin.publish(`BEGIN IMMEDIATE; ALTER TABLE post ADD COLUMN title;
    UPDATE post SET title = 'Title', state = 'draft'; COMMIT`);
  await offline.start();
  await cluster.expectRows("SELECT slug FROM post", ["new"]);
  await cluster.expectRows("SELECT kind FROM __marmot__conflicts", ["update/update"]);
  using db = openDatabase(origin.path, { readOnly: true });
  const [{ winner, loser }] = readConflicts(db, {});
  const states = [winner, loser].map((side) => toDisplayValue(side.changes[0].values[2]));
  assert.deepEqual(states, ["draft", "public"]);
  await cluster.expectRows("SELECT state FROM post", ["draft"]);
});

test("a blob that an offline node has streamed beside an update of a UNIQUE value survives two images", async () => {
  const define = (name: string) => `CREATE TABLE ${name}(id INTEGER PRIMARY KEY, name UNIQUE, size, data BLOB)`;
  await using cluster = await DiskCluster.create(
    `${define("file")}; INSERT INTO file VALUES (1, 'old', 0, zeroblob(4))`,
  );
  const [origin, offline] = [await cluster.add({ merge: "column", schema: "replicated" }), await cluster.add()];
  await offline.stop();
  offline.write("UPDATE file SET name = 'new'");
  {
    using app = new DatabaseSync(offline.path);
    writeBlob(app, 1, 0, "data");
  }
  await origin.publish("BEGIN IMMEDIATE; CREATE INDEX by_size ON file(size); UPDATE file SET size = 4; COMMIT");
  await origin.publish(`BEGIN IMMEDIATE; ${define("copy").replace("size", "size NOT NULL")};
    INSERT INTO copy SELECT * FROM file; DROP TABLE file; ALTER TABLE copy RENAME TO file; COMMIT`);
  await offline.start();
  await cluster.expectRows("SELECT name, size, CAST(data AS TEXT) FROM file", ["new 4 data"]);
});

test("an offline node's update of a UNIQUE value keeps what was written to a column that a migration has added", async () => {
  await using cluster = await DiskCluster.create(SCHEMA);
  const [origin, offline] = [await cluster.add({ merge: "column", schema: "replicated" }), await cluster.add()];
  await offline.stop();
  offline.write("UPDATE post SET slug = 'new'");
  await origin.publish("ALTER TABLE post ADD COLUMN stars INTEGER NOT NULL DEFAULT 0");
  await origin.publish("UPDATE post SET stars = 4; UPDATE post SET stars = 5");
  await offline.start();
  await cluster.expectRows("SELECT * FROM post", ["1 new draft 5"]);
  await cluster.expectRows("SELECT kind FROM __marmot__conflicts", []);
});

test("a row that has lent its UNIQUE value to another one keeps an edit that follows a migration", async () => {
  await using cluster = await DiskCluster.create(`${SCHEMA}, (2, NULL, 'draft')`);
  const [origin, offline] = [await cluster.add({ merge: "column", schema: "replicated" }), await cluster.add()];
  await offline.stop();
  const move = (from: number, to: number) =>
    `UPDATE post SET slug = NULL WHERE id = ${from}; UPDATE post SET slug = 'old' WHERE id = ${to};`;
  offline.write(move(1, 2) + move(2, 1));
  await origin.publish("BEGIN IMMEDIATE; ALTER TABLE post ADD COLUMN title; UPDATE post SET title = id; COMMIT");
  await origin.publish("UPDATE post SET state = 'public' WHERE id = 1");
  await offline.start();
  await cluster.expectRows("SELECT * FROM post ORDER BY id", ["1 old public 1", "2  draft 2"]);
});
