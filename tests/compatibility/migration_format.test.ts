/** Restores backups whose archives have migrations in message version 6. Never regenerate the fixtures. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { fileURLToPath } from "node:url";
import { queryDatabase } from "../harness/compatibility/node.ts";
import { runLines } from "../harness/documents.ts";
import { describeDatabase, openApplication } from "../harness/migrating_cluster.ts";
import { tempFolder } from "../harness/tmp.ts";

test("replay repeats a migration that has copied, patched and dropped tables, and the write after it", async () => {
  await using folder = await tempFolder();
  const fixture = fileURLToPath(new URL("formats/migration_backup.tar.gz", import.meta.url));
  await runLines([`tar -xzf '${fixture}'`, "marmot restore --store store --to app.db"], folder.path);
  const db = openApplication(folder.file("app.db"));
  assert.deepEqual(describeDatabase(db), {
    user_version: "2",
    price: ["createtableprice(idintprimarykey,centsintunique)", "1,700", "2,900"],
    note: ["createtablenote(idintprimarykey,bodytext,sizeint)", "1,'one',3", "3,'three',5"],
  });
  db.close();
});

test("replay repeats a sidecar's migration and a maintenance of 0.9, with their search indexes and counters", async () => {
  await using folder = await tempFolder();
  const fixture = fileURLToPath(new URL("formats/migration_backup_0.9.tar.gz", import.meta.url));
  await runLines([`tar -xzf '${fixture}'`, "marmot restore --store store --to app.db"], folder.path);
  const query = (sql: string) => queryDatabase(folder.file("app.db"), sql).map((row) => Object.values(row));
  assert.deepEqual(query("SELECT id, cents FROM price"), [[1, 700]]);
  assert.deepEqual(query("SELECT rowid FROM migrated('word') UNION ALL SELECT rowid FROM maintained('word')"), [[7], [
    8,
  ]]);
  assert.deepEqual(query("SELECT * FROM pragma_user_version, pragma_application_id"), [[2, 4]]);
  assert.deepEqual(query("SELECT seq >= 5000000 FROM sqlite_sequence WHERE name = 'price'"), [[1]]);
});

test("the lineage in a store of 0.13 shows that a migration after the only snapshot can be replayed", async () => {
  await using folder = await tempFolder();
  const fixture = fileURLToPath(new URL("formats/migration_backup_0.13.tar.gz", import.meta.url));
  const restore = "marmot restore --store store --to app.db";
  // A dry run replays nothing, so it relies on the manifest and the table reports.
  const preview = JSON.parse(await runLines([`tar -xzf '${fixture}'`, `${restore} --dry-run --json`], folder.path));
  assert.deepEqual([preview.complete, preview.incomplete], [true, []]);
  await runLines([restore], folder.path);
  const query = (sql: string) => queryDatabase(folder.file("app.db"), sql).map((row) => Object.values(row));
  assert.deepEqual(query("SELECT * FROM note ORDER BY id"), [[1, "one", 3], [2, "three", 5]]);
  assert.deepEqual(query("SELECT version FROM schema_migrations ORDER BY 1").flat(), ["first", "second", "third"]);
});
