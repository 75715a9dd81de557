/** Tests that a site's reports name lasting trouble once, and nothing else. */
import assert from "node:assert/strict";
import { mkdirSync } from "node:fs";
import process from "node:process";
import { test } from "node:test";
import { UnusedDatabases } from "../../../src/parts/site/unused_databases.ts";
import { monitorRedundancy, nameBroker } from "../../../src/cluster/broker_redundancy.ts";
import type { StreamReplica } from "../../../src/core/change_stream_interface.ts";
import { buildFindings, type Observations } from "../../../src/doctor/findings.ts";
import { mergeFindings } from "../../../src/doctor/site_findings.ts";
import { BlockingRoutes } from "../../../src/parts/proxy/blocking_routes.ts";
import { ResponseTimes } from "../../../src/parts/proxy/response_times.ts";
import { systemRuntime } from "../../../src/runtime/system_runtime.ts";
import { openDatabase } from "../../../src/sqlite/driver/connection.ts";
import { findDatabase } from "../../../src/state/data_directory.ts";
import { listFaults } from "../../../src/state/faults.ts";
import { saveAuxiliaries, saveMain } from "../../../src/state/site_file.ts";
import { UnlistedDatabases } from "../../../src/parts/site/unlisted_databases.ts";
import { memoryCluster } from "../../harness/in_process/memory_cluster.ts";
import { MemoryStream } from "../../harness/doubles/memory_stream.ts";
import { createProblems, createRecordingLog } from "../../harness/doubles/recording_log.ts";
import { tempFolder } from "../../harness/runner/tmp.ts";

function execute(path: string, sql: string): void {
  using db = openDatabase(path);
  db.exec(sql);
}

test("a broker that stays away is reported until it returns, and one that restarts is not", async () => {
  await using cluster = await memoryCluster();
  const [log, stop] = [createRecordingLog(), new AbortController()];
  const problems = createProblems(log);
  const states: StreamReplica["state"][] = ["away", "away", "current", "away", "away", "away", "away", "behind"];
  const replicas = (): Promise<StreamReplica[]> =>
    Promise.resolve([
      { server: "a", state: "current", isLeader: true },
      { server: "b", state: "current", isLeader: false },
      { server: "c", state: states.shift()!, isLeader: false },
    ]);
  const counts: number[] = [];
  const seconds: number[] = [];
  let now = 0;
  const sleep = (ms: number) => {
    now += ms;
    seconds.push(ms / 1_000);
    counts.push(problems.active.filter(({ code, stands }) => code === "broker_offline" && !stands).length);
    if (states.length === 0) stop.abort();
    return Promise.resolve();
  };
  const broker = { registry: cluster.registry, streams: [Object.assign(new MemoryStream("changes-1"), { replicas })] };
  await using folder = await tempFolder();
  const dbPath = folder.file("app.db");
  mkdirSync(`${dbPath}-marmot`);
  const runtime = { log, clock: { now: () => now, sleep } };
  await monitorRedundancy(broker, { dbPath, problems }, { runtime, signal: stop.signal });
  assert.deepEqual(counts, [0, 0, 0, 0, 0, 1, 1, 0]);
  assert.deepEqual(seconds.slice(-2), [15, 60], "a node without a broker polls less often while all is well");
  assert.deepEqual(log.entries.filter(({ level }) => level === "warn").map(({ fields }) => fields.reason), [
    "cannot reach c; 2 of 3 brokers remain, so the next loss stops all writes",
  ]);
});

test("a broker's node is said to have left only if every remaining node has another broker", () => {
  const replicas = ["a", "b", "c"].map((server) => ({ server, state: "current", isLeader: false }) as const);
  const hosts = [{ name: "web1", server: "a" }, { name: "web2", server: "b" }];
  assert.equal(nameBroker("b", replicas, hosts), "web2");
  assert.equal(nameBroker("c", replicas, [...hosts, { name: "till", device: true }]), "c, whose node has left");
  assert.equal(nameBroker("c", replicas, [...hosts, { name: "web3" }]), "c");
  assert.equal(nameBroker("c", replicas, []), "c");
});

test("a site's databases report a fault of their broker in the same words, with the main database", async () => {
  await using folder = await tempFolder();
  const [main, queue] = [folder.file("app.db"), folder.file("queue.db")];
  for (const path of [main, queue]) {
    execute(path, "CREATE TABLE t(id)");
    mkdirSync(`${path}-marmot`);
  }
  saveAuxiliaries(main, [{ name: "queue.db", dbPath: queue }]);
  saveMain(queue, main);
  const problems = (["broker", "node"] as const).map((subject) => (
    { subject, name: null, reason: "see `marmot nodes`", since: "", times: 1, stands: true }
  ));
  const faults = listFaults(findDatabase(queue, false), { problems, parked: [] });
  assert.deepEqual(faults.map(({ subject, cause }) => [subject, cause]), [
    ["node", `see \`marmot nodes ${queue}\``],
    ["broker", `see \`marmot nodes ${main}\``],
  ]);
});

test("the findings of several databases are merged, unless each needs its own command", () => {
  const observed: Observations = { no_backup: [{}], queue_tables: [{ table: "job" }], differing_rows: [{ rows: 7 }] };
  const { errors, warnings, findings } = mergeFindings(
    ["a.db", "b.db"].map((db) => ({ label: db, db, ...buildFindings(observed, db) })),
  );
  assert.deepEqual([errors, warnings], [2, 2]);
  assert.deepEqual(findings.map(({ kind, count, items }) => [kind, count, ...items.map(({ table }) => table)]), [
    ["differing_rows", 7, "a.db"],
    ["differing_rows", 7, "b.db"],
    ["queue_tables", 2, "job (a.db)", "job (b.db)"],
    ["no_backup", 1],
  ]);
  assert.match(findings[1]!.remedy, /marmot verify b\.db$/);
});

test("a database that was written once stops being reported, until it changes again", async () => {
  await using folder = await tempFolder();
  const path = folder.file("copy.db");
  const unlisted = new UnlistedDatabases([], [folder.path]);
  const scanForAMinute = async () => {
    for (let scan = 1; scan < 12; scan++) await unlisted.scan();
    return await unlisted.scan();
  };
  await unlisted.scan();
  execute(path, "CREATE TABLE first(x)");
  assert.deepEqual([await unlisted.scan(), await scanForAMinute()], [[path], []]);
  execute(path, "CREATE TABLE second(x)");
  assert.deepEqual(await scanForAMinute(), [path]);
});

test("write requests that only read the database are not suspected of using another", {
  skip: process.platform !== "linux",
}, async () => {
  await using folder = await tempFolder();
  const path = folder.file("app.db");
  execute(path, "CREATE TABLE account(name)");
  const unused = new UnusedDatabases([path], systemRuntime(createRecordingLog()));
  const counts = [true, true, true, true, false, false, false].map((isOpened, interval) => {
    if (isOpened) execute(path, "SELECT * FROM account");
    return unused.countUnexplained(30 * interval);
  });
  unused.close();
  assert.deepEqual(counts, [0, 0, 0, 0, 0, 30, 60]);
});

test("no database counts as unused on a system that cannot see who opens it", async () => {
  await using folder = await tempFolder();
  const path = folder.file("app.db");
  execute(path, "CREATE TABLE account(name)");
  const unused = new UnusedDatabases([path], { openings: () => undefined, openTransactions: () => undefined });
  assert.deepEqual([0, 30, 60, 90].map((writes) => unused.countUnexplained(writes)), [0, 0, 0, 0]);
});

test("the error for a missing database suggests a similar file and --join", async () => {
  await using folder = await tempFolder();
  execute(folder.file("app.db"), "CREATE TABLE account(name)");
  assert.throws(() => findDatabase(folder.file("ap.db"), false), /Did you mean app\.db\? Use --join .* or --create/);
  assert.throws(() => findDatabase(folder.file("missing/app.db"), false), /does not exist\. Use --join/);
});

test("a node that forwards is not told to forward because of one slow turn", () => {
  const isReported = (isForwarding: boolean, ms: number) => new BlockingRoutes(isForwarding).record("POST /", ms);
  assert.deepEqual([isReported(false, 600), isReported(true, 600), isReported(true, 5_000)], [true, false, true]);
});

test("response times describe the latest requests", () => {
  const times = new ResponseTimes();
  assert.equal(times.summarize(), undefined);
  times.record(9_000);
  assert.deepEqual(times.summarize(), { medianMs: 9_000, p95Ms: 9_000 });
  for (let durationMs = 1_000; durationMs > 0; durationMs--) times.record(durationMs);
  assert.deepEqual(times.summarize(), { medianMs: 100, p95Ms: 190 });
});
