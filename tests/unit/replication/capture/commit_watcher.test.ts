/** Tests how the commit watcher adapts file watching and scan frequency to the write rate. */
import assert from "node:assert/strict";
import { utimesSync } from "node:fs";
import { test } from "node:test";
import { CommitWatcher } from "../../../../src/replication/capture/commit_watcher.ts";
import type { Runtime } from "../../../../src/core/runtime_interface.ts";
import { openDatabase } from "../../../../src/sqlite/driver/connection.ts";
import { tempFolder } from "../../../harness/runner/tmp.ts";

const COMMITS = 1_000;
const CHANGES = 50;
/** The watcher notices a change in the write rate after more than this many commits, but fewer than twice as many. */
const DETECTION_COMMITS = 20;
/** The largest burst of commits expected from an interactive session or a single request. */
const BURST_COMMITS = 5;
const IDLE_MS = 60_000;
const MIN_SLEEP_MS = 1;

for (const writer of ["an application", "the node itself"]) {
  test(`stops watching the file while ${writer} writes continuously, and resumes when the writes stop`, async () => {
    await using folder = await tempFolder();
    const path = folder.file("app.db");
    const app = openDatabase(path);
    app.exec("CREATE TABLE t(v)");
    const watcher = new CommitWatcher(app);
    const end = new AbortController();
    let now = 0;
    const watched: boolean[] = [];
    let watching = false;
    const sleep = (ms: number) => Promise.resolve().then(() => void (now += Math.max(MIN_SLEEP_MS, ms)));
    const watch = () => {
      watching = true;
      const wait = (_: number, signal: AbortSignal) => {
        watching = true;
        return sleep(MIN_SLEEP_MS).then(() => (signal.throwIfAborted(), true));
      };
      return { wait, pause: () => watching = false, close() {} };
    };
    const onWake = () => {
      watched.push(watching);
      if (watched.length === 2 * COMMITS) return end.abort();
      if (watched.length > COMMITS) return;
      if (writer === "the node itself") watcher.recordOwnCommit(now, CHANGES);
      else watcher.recordScan(now, CHANGES, 0);
    };
    await watcher.watchFile({ clock: { now: () => now, sleep }, watch } as unknown as Runtime, onWake, end.signal);
    assert.ok(watched.slice(0, DETECTION_COMMITS).every((wasWatching) => wasWatching));
    assert.ok(watched.slice(2 * DETECTION_COMMITS, COMMITS).every((wasWatching) => !wasWatching));
    assert.ok(watched.slice(COMMITS + DETECTION_COMMITS).every((wasWatching) => wasWatching));
    app.close();
  });
}

test("polls less often once the database is idle after a period of continuous writes", async () => {
  await using folder = await tempFolder();
  const path = folder.file("app.db");
  const app = openDatabase(path);
  app.exec("PRAGMA journal_mode = WAL; CREATE TABLE t(v)");
  const db = openDatabase(path);
  const watcher = new CommitWatcher(db);
  const end = new AbortController();
  let now = 0;
  let watched = 0;
  const sleep = (ms: number) => Promise.resolve().then(() => void (now += Math.max(MIN_SLEEP_MS, ms)));
  const clock = { now: () => now, sleep };
  const watch = () => ({ wait: () => sleep(MIN_SLEEP_MS).then(() => true), pause: () => watched++, close() {} });
  let commits = 0;
  const onWake = () => {
    if (commits === COMMITS) return end.abort();
    if (now < watcher.nextScanAt) return;
    app.exec("INSERT INTO t VALUES (1)");
    if (watcher.pollForCommit(now)) commits++;
    watcher.recordScan(now, CHANGES, 0);
  };
  watcher.pollForCommit(now);
  const runtime = { clock, watch } as unknown as Runtime;
  await watcher.watchFile(runtime, onWake, end.signal);
  assert.equal(watched, 1);
  assert.ok(watcher.getPollIntervalMs(now) < watcher.getPollIntervalMs(now + IDLE_MS));
  db.close();
  app.close();
});

test("scans immediately after each commit of a short burst, and throttles scans during continuous writes", async () => {
  await using folder = await tempFolder();
  const db = openDatabase(folder.file("app.db"));
  const watcher = new CommitWatcher(db);
  let now = IDLE_MS;
  for (let commit = 0; commit < BURST_COMMITS; commit++) {
    watcher.recordScan(now, 1, 0);
    assert.equal(watcher.nextScanAt, now);
  }
  let waited = 0;
  for (let commit = 0; commit < COMMITS; commit++) {
    watcher.recordScan(now, 1, 0);
    if (watcher.nextScanAt > now) waited++;
    now = Math.max(now, watcher.nextScanAt);
  }
  assert.ok(waited > COMMITS / 2, `${waited} of ${COMMITS}`);
  now += IDLE_MS;
  watcher.recordScan(now, 1, 0);
  assert.equal(watcher.nextScanAt, now);
  db.close();
});

test("lengthens the scan interval only for sustained writes that would otherwise form small batches", async () => {
  await using folder = await tempFolder();
  const db = openDatabase(folder.file("app.db"));
  /** Returns the intervals that the watcher schedules while the application writes at a constant rate. */
  const listIntervals = (rowsPerMs: number) => {
    const watcher = new CommitWatcher(db);
    let [now, intervalMs] = [IDLE_MS, 10];
    return Array.from({ length: DETECTION_COMMITS }, () => {
      watcher.recordScan(now, intervalMs * rowsPerMs, 0);
      intervalMs = watcher.nextScanAt - now;
      now += intervalMs;
      return intervalMs;
    });
  };
  assert.deepEqual(listIntervals(10).slice(0, BURST_COMMITS), Array(BURST_COMMITS).fill(10));
  assert.equal(listIntervals(10).at(-1), 20);
  assert.equal(listIntervals(25).at(-1), 16);
  assert.equal(listIntervals(45).at(-1), 10);
  assert.equal(listIntervals(200).at(-1), 5);
  db.close();
});

test("keeps checking for the commit behind a file event only while the write lock may be held", async () => {
  await using folder = await tempFolder();
  const db = openDatabase(folder.file("app.db"));
  const watcher = new CommitWatcher(db);
  const end = new AbortController();
  let isFree = false;
  const runtime = {
    clock: { now: () => IDLE_MS },
    openTransactions: () => ({ isWriteLockFree: () => isFree }),
    watch: () => ({ wait: () => Promise.resolve(true), close() {} }),
  } as unknown as Runtime;
  const onWake = () => {
    if (watcher.getRecheckDelayMs(IDLE_MS) > 0) return;
    end.abort();
    throw end.signal.reason;
  };
  await watcher.watchFile(runtime, onWake, end.signal);
  watcher.pollForCommit(IDLE_MS + 1);
  assert.ok(watcher.getRecheckDelayMs(IDLE_MS + 1) < Infinity);
  isFree = true;
  watcher.pollForCommit(IDLE_MS + 2);
  assert.equal(watcher.getRecheckDelayMs(IDLE_MS + 2), Infinity);
  db.close();
});

test("counts entries from before the start as a commit of the application", () => {
  using db = openDatabase(":memory:");
  const times = [0, 1].map((changes) => {
    const watcher = new CommitWatcher(db);
    watcher.getStepDelayMs(IDLE_MS);
    watcher.recordScan(IDLE_MS, changes, 0);
    return watcher.lastAppCommitAt;
  });
  assert.deepEqual(times, [-Infinity, IDLE_MS]);
});

test("the polls after a write request slow down until the next request or commit", async () => {
  await using folder = await tempFolder();
  using db = openDatabase(folder.file("app.db"));
  using app = openDatabase(db.path);
  const watcher = new CommitWatcher(db);
  watcher.pollForCommit(0);
  watcher.recordRequest(0);
  assert.deepEqual([0, 100, 400].map((now) => watcher.getServingIntervalMs(now)), [50, 100, 250]);
  app.exec("CREATE TABLE t(v)");
  watcher.pollForCommit(400);
  assert.deepEqual([400, 800].map((now) => watcher.getServingIntervalMs(now)), [50, 250]);
  watcher.recordRequest(800);
  assert.equal(watcher.getServingIntervalMs(800), 50);
});

test("a validation that write requests have postponed needs no step until it is due", async () => {
  await using folder = await tempFolder();
  using app = openDatabase(folder.file("app.db"));
  app.exec("PRAGMA journal_mode = WAL; CREATE TABLE t(v)");
  using db = openDatabase(app.path);
  const watcher = new CommitWatcher(db);
  const delayAt = (now: number) => {
    watcher.recordRequest(now);
    assert.equal(watcher.isReplaced(now), false);
    watcher.pollForCommit(now);
    return watcher.getStepDelayMs(now);
  };
  assert.equal(delayAt(0), 250);
  utimesSync(db.path, 1, 1);
  assert.deepEqual([300, 350].map(delayAt), [50, 650]);
  // The validation at 350 postpones the next one until 1,350.
  utimesSync(db.path, 2, 2);
  assert.deepEqual([400, 1_000, 1_350].map(delayAt), [600, 350, 650]);
});

test("an idle database is polled often only while its commits keep arriving without an event", async () => {
  await using folder = await tempFolder();
  using db = openDatabase(folder.file("app.db"));
  using app = openDatabase(db.path);
  app.exec("CREATE TABLE t(v)");
  const watcher = new CommitWatcher(db);
  watcher.pollForCommit(0);
  watcher.getStepDelayMs(0);
  let now = 0;
  const watch = () => ({ wait: () => Promise.reject(new Error("stopped")), close() {} });
  const runtime = { clock: { now: () => now }, watch } as unknown as Runtime;
  const intervals = [];
  for (const isNotified of [false, false, true, false]) {
    now += 2 * IDLE_MS;
    app.exec("INSERT INTO t VALUES (1)");
    const end = new AbortController();
    if (isNotified) await watcher.watchFile(runtime, () => end.abort(), end.signal);
    assert.ok(watcher.pollForCommit(now));
    intervals.push(Math.min(watcher.getPollIntervalMs(now + IDLE_MS), watcher.getStepDelayMs(now + IDLE_MS)));
  }
  assert.deepEqual(intervals, [1_000, 250, 1_000, 1_000]);
});
