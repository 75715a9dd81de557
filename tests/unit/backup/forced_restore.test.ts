/** Tests a restore that replaces an existing file. */
import assert from "node:assert/strict";
import { copyFileSync, mkdirSync, statSync, writeFileSync } from "node:fs";
import { test } from "node:test";
import { restoreTempPath, restoreToFile } from "../../../src/backup/restore/restore.ts";
import { createSnapshot } from "../../../src/backup/snapshot/create.ts";
import { FilesystemStore } from "../../../src/backup/stores/filesystem.ts";
import { systemRuntime } from "../../../src/runtime/system_runtime.ts";
import { openDatabase } from "../../../src/sqlite/driver/connection.ts";
import { memoryCluster } from "../../harness/memory_cluster.ts";
import { createRecordingLog } from "../../harness/recording_log.ts";

test("a restore keeps the file in place, and ignores the WALs of a damaged database and a killed attempt", async () => {
  await using cluster = await memoryCluster();
  const { path, app, start } = cluster.add("CREATE TABLE t(id TEXT PRIMARY KEY); INSERT INTO t VALUES ('saved')");
  await (await start()).stop();
  mkdirSync(`${path}.store`);
  const [store, runtime] = [new FilesystemStore(`${path}.store`), systemRuntime(createRecordingLog())];
  const context = { store, runtime, signal: new AbortController().signal };
  const { id } = await createSnapshot({ ...context, dbPath: path });
  app.exec("UPDATE t SET id = 'later'");
  const to = `${path}.restored`;
  writeFileSync(to, "damaged".repeat(1_000));
  const { ino } = statSync(to);
  for (const file of [to, restoreTempPath(to)]) copyFileSync(`${path}-wal`, `${file}-wal`);
  await restoreToFile({
    ...context,
    to,
    target: { id },
    force: true,
    replay: () => assert.fail("there is no archive"),
  });
  using db = openDatabase(to);
  assert.deepEqual(db.prepare("SELECT * FROM t, pragma_integrity_check").all(), [["saved", "ok"]]);
  assert.equal(statSync(to).ino, ino);
});
