/** Tests a migration's image that meets the correction of a pending update of a UNIQUE value. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { openDatabase } from "../../../src/sqlite/driver/connection.ts";
import { readConflicts } from "../../../src/sqlite/metadata/conflicts.ts";
import { toDisplayValue } from "../../../src/wire/change.ts";
import { DiskCluster } from "../../harness/in_process/disk_cluster.ts";

const SCHEMA = `CREATE TABLE post(id INTEGER PRIMARY KEY, slug UNIQUE, state);
  INSERT INTO post VALUES (1, 'old', 'draft')`;

test("a value that a migration's origin has set back is logged if an offline node's correction replaces it", async () => {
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
  assert.deepEqual(states.toSorted(), ["draft", "public"]);
  assert.deepEqual(origin.read("SELECT state FROM post"), [states[0]]);
});
