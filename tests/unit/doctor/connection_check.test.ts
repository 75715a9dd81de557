/** Tests the finding about applications that keep reconnecting, with real file events and a controlled clock. */
import assert from "node:assert/strict";
import { mkdirSync } from "node:fs";
import { platform } from "node:process";
import { DatabaseSync } from "node:sqlite";
import { test } from "node:test";
import { checkConnections, logFrequentConnections } from "../../../src/doctor/connection_check.ts";
import { buildFindings } from "../../../src/doctor/findings.ts";
import { FileCommitSync } from "../../../src/runtime/commit_sync.ts";
import { watchFileOpens } from "../../../src/runtime/file_open_watcher.ts";
import { findDatabase } from "../../../src/state/data_directory.ts";
import { writeProxyReport } from "../../../src/state/proxy_report_file.ts";
import { createRecordingLog } from "../../harness/doubles/recording_log.ts";
import { tempFolder } from "../../harness/runner/tmp.ts";

const NEEDS_INOTIFY = { skip: platform !== "linux" };

/**
 * The application keeps one connection, and opens another during every `opensEvery`th pause of the check. Marmot syncs
 * the database during each pause, as it does before it publishes a write.
 */
async function check({ costMs = 7, opensEvery = 1, journal = "WAL", readOnly = false }) {
  await using folder = await tempFolder();
  const path = folder.file("app.db");
  using kept = new DatabaseSync(path);
  kept.exec(`PRAGMA journal_mode = ${journal}; CREATE TABLE page(id INTEGER PRIMARY KEY)`);
  let [time, pauses] = [0, 0];
  const sleep = () => {
    using opened = ++pauses % opensEvery === 0 ? new DatabaseSync(path, { readOnly }) : undefined;
    (opened ?? kept).exec("SELECT * FROM page");
    return new FileCommitSync(path).makeDurable();
  };
  const runtime = { clock: { now: () => time += costMs, sleep }, openings: watchFileOpens };
  const { findings } = buildFindings(await checkConnections(path, runtime, new AbortController().signal), path);
  return { findings, pauses };
}

test("reports the cost and the frameworks' settings if the application keeps reconnecting", NEEDS_INOTIFY, async () => {
  for (const journal of ["WAL", "DELETE"]) {
    const { findings: [finding] } = await check({ journal });
    assert.deepEqual(finding?.items, [{ detail: "each new connection takes 7.0 ms" }]);
    assert.match(finding.remedy, /CONN_MAX_AGE.*ATTR_PERSISTENT/);
  }
});

test("ignores persistent connections and a health check that connects every second", NEEDS_INOTIFY, async () => {
  assert.deepEqual((await check({ opensEvery: 10 })).findings, []);
});

test("reports read-only connections too", NEEDS_INOTIFY, async () => {
  for (const journal of ["WAL", "DELETE"]) assert.equal((await check({ journal, readOnly: true })).findings.length, 1);
});

test("does not watch a database whose connections are cheap", async () => {
  assert.deepEqual(await check({ costMs: 0.5 }), { findings: [], pauses: 0 });
});

test("times only one connection if the application keeps its own open", NEEDS_INOTIFY, async () => {
  await using folder = await tempFolder();
  const path = folder.file("app.db");
  using kept = new DatabaseSync(path);
  kept.exec("PRAGMA journal_mode = WAL; CREATE TABLE page(id INTEGER PRIMARY KEY)");
  let clockReadings = 0;
  const clock = { now: () => 7 * ++clockReadings, sleep: () => Promise.resolve() };
  assert.deepEqual(await checkConnections(path, { clock, openings: watchFileOpens }, new AbortController().signal), {});
  assert.equal(clockReadings, 2);
});

/** Serves `requests` in each of 20 intervals. Returns the logged messages and the number of checks. */
async function serve(requests: number, reconnects: boolean) {
  await using folder = await tempFolder();
  const path = folder.file("app.db");
  using kept = new DatabaseSync(path);
  kept.exec("PRAGMA journal_mode = WAL; CREATE TABLE page(id INTEGER PRIMARY KEY)");
  mkdirSync(`${path}-marmot`);
  const [stop, messages] = [new AbortController(), [] as string[]];
  let [time, intervals, checks] = [0, 0, 0];
  const sleep = (ms: number) => {
    using opened = reconnects ? new DatabaseSync(path) : undefined;
    (opened ?? kept).exec("SELECT * FROM page");
    if (ms > 1_000 && ++intervals > 20) stop.abort();
    const counts = { read: intervals * requests, confirmed: 0, unleased: 0, rejected: 0, unknown: 0 };
    writeProxyReport(findDatabase(path, false), { requests: counts, writingRoutes: [] });
    return Promise.resolve();
  };
  const openings = (...target: Parameters<typeof watchFileOpens>) => {
    checks++;
    return watchFileOpens(...target);
  };
  const log = { ...createRecordingLog(), info: (...entry: unknown[]) => void messages.push(JSON.stringify(entry)) };
  await logFrequentConnections([path], { clock: { now: () => time += 7, sleep }, openings, log }, stop.signal);
  return { messages, checks };
}

test("a busy site logs the finding once, with the setting", NEEDS_INOTIFY, async () => {
  const { messages } = await serve(100, true);
  assert.equal(messages.length, 1);
  assert.match(messages[0]!, /keeps opening new connections.*7\.0 ms.*CONN_MAX_AGE/);
});

test("a quiet site is not checked, and one that keeps its connections ever less often", NEEDS_INOTIFY, async () => {
  assert.deepEqual(await serve(10, true), { messages: [], checks: 0 });
  assert.deepEqual(await serve(100, false), { messages: [], checks: 5 });
});
