/** Restores a backup whose archive has a migration in message version 6. Never regenerate the fixture. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { fileURLToPath } from "node:url";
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
