/** Tests sidecars beside a migration tool that pauses between its steps. */
import assert from "node:assert/strict";
import process from "node:process";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { systemClock } from "../../src/runtime/system_runtime.ts";
import { hasNewMigration } from "../../src/schema/admin.ts";
import { waitUntilPublished } from "../../src/state/position.ts";
import { App } from "../harness/app.ts";
import { skipTest } from "../harness/skip.ts";
import { HISTORY, startSidecars } from "../harness/upgrading_cluster.ts";

/** Longer than the quiet periods that apply without a connected tool. */
const PAUSE_MS = 1_200;
const COLUMNS = "id INTEGER PRIMARY KEY, text";
const SCHEMA = `${HISTORY}; CREATE TABLE note(${COLUMNS}); INSERT INTO note(text) VALUES ('a'), ('b'), ('c')`;
const MIGRATIONS = [
  "SELECT 1",
  `CREATE TABLE new_note(${COLUMNS}, stars); INSERT INTO new_note SELECT *, 0 FROM note; DROP TABLE note;
  ALTER TABLE new_note RENAME TO note`,
  "CREATE TABLE tag(name TEXT PRIMARY KEY)",
].map((sql, version) => `BEGIN; INSERT INTO schema_migrations VALUES (${version}); ${sql}; COMMIT`);
const FIRST_WRITES = `BEGIN IMMEDIATE; UPDATE note SET stars = 5 WHERE id = 1; DELETE FROM note WHERE id = 2;
  INSERT INTO note(text) VALUES ('local'); INSERT INTO tag VALUES ('new'); COMMIT`;
const REMOTE_WRITE = "INSERT INTO note(text) VALUES ('remote')";

for (const journal of ["WAL", "DELETE"]) {
  test(`commits nothing between a tool's steps, and keeps the writes that follow (${journal})`, async (context) => {
    if (process.platform !== "linux") return skipTest(context, "only Linux reports connections");
    await using cluster = await startSidecars(SCHEMA, journal);
    const { nodes: [a, b], plain } = cluster;
    await cluster.settle();
    await a.node.settled();
    await using tool = await App.start(a.path);
    let dataVersion: unknown;
    for (const sql of MIGRATIONS) {
      await tool.script(sql);
      dataVersion ??= await tool.value("PRAGMA data_version");
      await sleep(PAUSE_MS);
      const wait = { clock: systemClock, timeoutMs: 0, signal: AbortSignal.timeout(60_000), hasNewMigration };
      await assert.rejects(waitUntilPublished(a.path, wait), /not published yet|not loaded the new schema/);
    }
    b.app.exec(REMOTE_WRITE);
    await b.node.settled();
    assert.equal(await tool.value("PRAGMA data_version"), dataVersion);

    await tool.script(FIRST_WRITES);
    plain.exec([...MIGRATIONS, REMOTE_WRITE, FIRST_WRITES].join(";"));
    await cluster.settle();
    cluster.assertResults("SELECT text, stars FROM note", "SELECT * FROM tag", "SELECT * FROM schema_migrations");
  });
}
