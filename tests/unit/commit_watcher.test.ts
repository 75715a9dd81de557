/** Tests how the commit watcher adapts file watching and scan frequency to the write rate. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { CommitWatcher } from "../../src/replication/capture/commit_watcher.ts";
import type { Runtime } from "../../src/core/runtime_interface.ts";
import { openDatabase } from "../../src/sqlite/driver/connection.ts";
import { tempFolder } from "../harness/tmp.ts";

const COMMITS = 1_000;
const CHANGES = 50;
/** The watcher notices a change in the write rate after more than this many commits, but fewer than twice as many. */
const SOON = 20;
/** The largest burst of commits expected from an interactive session or a single request. */
const FEW = 5;
const LONG_AFTER_MS = 60_000;
const SLEPT_AT_LEAST_MS = 1;

for (const who of ["an application", "the node itself"]) {
  test(`stops watching the file while ${who} writes continuously, and resumes when the writes stop`, async () => {
    await using folder = await tempFolder();
    const path = folder.file("app.db");
    const app = openDatabase(path);
    app.exec("CREATE TABLE t(v)");
    const observation = new CommitWatcher(app);
    const end = new AbortController();
    let now = 0;
    const watched: boolean[] = [];
    let watching = false;
    const sleep = (ms: number) => Promise.resolve().then(() => void (now += Math.max(SLEPT_AT_LEAST_MS, ms)));
    const watch = () => {
      watching = true;
      const wait = (_: number, signal: AbortSignal) =>
        sleep(SLEPT_AT_LEAST_MS).then(() => (signal.throwIfAborted(), true));
      return { wait, close: () => watching = false };
    };
    const ring = () => {
      watched.push(watching);
      if (watched.length === 2 * COMMITS) return end.abort();
      if (watched.length > COMMITS) return;
      if (who === "the node itself") observation.recordOwnCommit(now, CHANGES);
      else observation.recordScan(now, CHANGES, 0);
    };
    await observation.watchFile({ clock: { now: () => now, sleep }, watch } as unknown as Runtime, ring, end.signal);
    assert.ok(watched.slice(0, SOON).every((one) => one));
    assert.ok(watched.slice(2 * SOON, COMMITS).every((one) => !one));
    assert.ok(watched.slice(COMMITS + SOON).every((one) => one));
    app.close();
  });
}

test("polls less often once the database is idle after a period of continuous writes", async () => {
  await using folder = await tempFolder();
  const path = folder.file("app.db");
  const app = openDatabase(path);
  app.exec("PRAGMA journal_mode = WAL; CREATE TABLE t(v)");
  const db = openDatabase(path);
  const observation = new CommitWatcher(db);
  const end = new AbortController();
  let now = 0;
  let watched = 0;
  const sleep = (ms: number) => Promise.resolve().then(() => void (now += Math.max(SLEPT_AT_LEAST_MS, ms)));
  const clock = { now: () => now, sleep };
  const watch = () => {
    watched++;
    return { wait: () => sleep(SLEPT_AT_LEAST_MS).then(() => true), close() {} };
  };
  let commits = 0;
  const ring = () => {
    if (commits === COMMITS) return end.abort();
    if (now < observation.nextScanAt) return;
    app.exec("INSERT INTO t VALUES (1)");
    if (observation.pollForCommit(now)) commits++;
    observation.recordScan(now, CHANGES, 0);
  };
  observation.pollForCommit(now);
  const runtime = { clock, watch } as unknown as Runtime;
  await observation.watchFile(runtime, ring, end.signal);
  assert.equal(watched, 1);
  assert.ok(observation.getPollIntervalMs(now) < observation.getPollIntervalMs(now + LONG_AFTER_MS));
  db.close();
  app.close();
});

test("scans immediately after each commit of a short burst, and throttles scans during continuous writes", async () => {
  await using folder = await tempFolder();
  const db = openDatabase(folder.file("app.db"));
  const observation = new CommitWatcher(db);
  let now = LONG_AFTER_MS;
  for (let commit = 0; commit < FEW; commit++) {
    observation.recordScan(now, 1, 0);
    assert.equal(observation.nextScanAt, now);
  }
  let waited = 0;
  for (let commit = 0; commit < COMMITS; commit++) {
    observation.recordScan(now, 1, 0);
    if (observation.nextScanAt > now) waited++;
    now = Math.max(now, observation.nextScanAt);
  }
  assert.ok(waited > COMMITS / 2, `${waited} of ${COMMITS}`);
  now += LONG_AFTER_MS;
  observation.recordScan(now, 1, 0);
  assert.equal(observation.nextScanAt, now);
  db.close();
});
