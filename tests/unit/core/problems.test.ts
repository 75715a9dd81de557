/** Tests how problems and events are logged, rate-limited and reported in the status. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { ConflictLogger, InstallLogger } from "../../../src/replication/event_logging.ts";
import { Problems } from "../../../src/core/problems.ts";
import { systemRuntime } from "../../../src/runtime/system_runtime.ts";
import type { ConflictKind } from "../../../src/sqlite/metadata/conflicts.ts";
import type { NodePlace } from "../../../src/state/data_directory.ts";
import { listFaults } from "../../../src/state/faults.ts";
import { formatStatus, type StatusReport } from "../../../src/state/status.ts";
import { monitorStreamSizes } from "../../../src/replication/stream/size_monitor.ts";
import { createProblems, createRecordingLog } from "../../harness/doubles/recording_log.ts";
import { memoryBroker, MemoryStream } from "../../harness/doubles/memory_stream.ts";

const MINUTE_MS = 60_000;

test("logs a problem when it starts or recurs, and lists it while it is active", () => {
  const log = createRecordingLog();
  const problems = createProblems(log);
  const condition = problems.condition({ subject: "shard", name: "changes-1", message: "shard stopped" });
  assert.equal(problems.active.length, 0);
  for (let check = 0; check < 3; check++) condition.raise("a gap");
  const { since, ...problem } = problems.active[0]!;
  assert.deepEqual(problem, { subject: "shard", name: "changes-1", reason: "a gap", times: 1, stands: true });
  assert.ok(Math.abs(Date.now() - Date.parse(since)) < MINUTE_MS, since);
  assert.deepEqual(log.entries, [
    { level: "error", message: "shard stopped", fields: { stream: "changes-1", reason: "a gap" } },
  ]);
  condition.clear();
  assert.equal(problems.active.length, 0);
  condition.raise("a gap");
  assert.equal(log.entries.length, 2);
  assert.equal(problems.active[0]?.times, 2);
});

test("logs each new reason, but rate-limits a reason that keeps changing", () => {
  const log = createRecordingLog();
  let time = 0;
  const condition = new Problems({ log, clock: { now: () => time } }).condition({
    subject: "node",
    message: "replication step failed; retrying",
  });
  for (const reason of ["full", "locked", "full", "locked"]) condition.raise(reason);
  assert.deepEqual(log.entries.map(({ fields }) => fields.reason), ["full", "locked"]);
  for (let i = 0; i < 1_000; i++) condition.raise(`no answer after ${i} ms`);
  assert.equal(log.entries.length, 10);
  assert.equal(condition.reason, "no answer after 999 ms");
  time = 60 * MINUTE_MS;
  condition.raise("full again");
  assert.equal(log.entries.length, 11);
});

test("does not rate-limit a condition that is reported once per occurrence", () => {
  const log = createRecordingLog();
  const outage = createProblems(log).condition({
    subject: "broker",
    message: "broker unreachable",
    reportedOnce: true,
  });
  for (let times = 0; times < 50; times++) {
    outage.raise("the connection was lost");
    outage.clear();
  }
  assert.equal(log.entries.length, 50);
});

test("lists a broker outage at once, but warns only if it lasts or keeps recurring", () => {
  const log = createRecordingLog();
  let time = 0;
  const problems = new Problems({ log, clock: { now: () => time } });
  const outage = problems.condition({ subject: "broker", message: "unreachable", level: "warn", reportedOnce: true });
  const listLevels = (seconds: number) => {
    const before = log.entries.length;
    outage.raise("the connection was lost");
    assert.equal(problems.active.length, 1);
    for (let second = 0; second < seconds; second++) problems.logLastingOutages(time += 1_000);
    outage.clear();
    problems.logLastingOutages(time += MINUTE_MS);
    return log.entries.slice(before).map(({ level }) => level).join();
  };
  assert.deepEqual([20, 60, 1, 1, 1, 1].map(listLevels), ["info", "info,warn", "info", "info", "info", "warn"]);
  time += 10 * MINUTE_MS;
  assert.equal(listLevels(1), "info");
  problems.leaveOutagesToSite();
  assert.equal(listLevels(60), "debug,debug");
});

test("warns of colliding IDs unless the application writes under the lease", () => {
  const counts = [false, true].map((isLeased) => {
    const log = createRecordingLog();
    new InstallLogger(createProblems(log), log, isLeased).report({
      code: "idsMayCollide",
      table: "issue",
      reason: undefined,
    });
    return log.entries.length;
  });
  assert.deepEqual(counts, [1, 0]);
});

test("logs a table when it is parked, and again when it is parked after having recovered", () => {
  const log = createRecordingLog();
  const problems = createProblems(log);
  const parked = (...tables: string[]) =>
    problems.setTableProblems({ message: "parked" }, tables.map((table) => ({ table, reason: "no such column" })));
  parked("Users");
  parked("users", "t");
  assert.deepEqual(problems.active.map(({ name }) => name), ["Users", "t"]);
  parked("t");
  assert.deepEqual(problems.active.map(({ name }) => name), ["t"]);
  parked("t", "Users");
  assert.deepEqual(log.entries.map(({ fields }) => fields.table), ["Users", "t", "Users"]);
});

test("logs and counts every rebuild, but logs an exclusion only when it is new", () => {
  const log = createRecordingLog();
  const problems = createProblems(log);
  const logger = new InstallLogger(problems, log);
  const excluded = { code: "notReplicated", table: "cache", reason: "--exclude" } as const;
  const rebuilt = { code: "captureResumed", table: "t" } as const;
  const install = (...found: Parameters<typeof logger.report>[0][]) => {
    for (const note of found) logger.report(note);
    logger.finish();
  };
  install(excluded, rebuilt);
  install(excluded, rebuilt);
  install();
  install(excluded);
  assert.deepEqual(log.entries.map(({ message }) => message), [
    "table is not replicated",
    "capture resumed for table",
    "capture resumed for table",
    "table is not replicated",
  ]);
  assert.deepEqual(problems.events.map(({ code, event, times }) => [code, event, times]), [[
    "capture_resumed",
    "table is captured again",
    2,
  ]]);
  assert.equal(
    log.entries.find(({ message }) => message.startsWith("capture resumed"))!.fields.code,
    "capture_resumed",
  );
});

test("reports a problem for as long as SQLite rejects a table's capture triggers", () => {
  const log = createRecordingLog();
  const problems = createProblems(log);
  const logger = new InstallLogger(problems, log);
  const reason = "SQLite rejected its change log or capture triggers: malformed JSON";
  for (const installs of [1, 2, 3]) {
    if (installs < 3) logger.report({ code: "captureRejected", table: "t", reason });
    logger.finish();
    assert.deepEqual(problems.active.map(({ name, reason }) => [name, reason]), installs < 3 ? [["t", reason]] : []);
  }
  assert.deepEqual(log.entries.map(({ message }) => message), ["table is not replicated"]);
});

test("describes skipped changes separately from conflicts that another change won", () => {
  const describe = (...kinds: ConflictKind[]) => {
    const log = createRecordingLog();
    new ConflictLogger(log).logIfDue(0, () => new Map(kinds.map((kind) => [kind, 1])));
    return log.entries.map(({ message, fields }) => [/were skipped.*may be lost/.test(message), fields]);
  };
  assert.deepEqual(describe("skipped"), [[true, { skipped: 1 }]]);
  assert.deepEqual(describe("skipped", "displaced"), [[true, { skipped: 1 }], [false, { displaced: 1 }]]);
});

test("logs conflicts once a minute and mentions ID collisions", () => {
  const log = createRecordingLog();
  const conflicts = new ConflictLogger(log);
  const counts = new Map<ConflictKind, number>();
  const drainCounts = () => {
    const drained = new Map(counts);
    counts.clear();
    return drained;
  };
  conflicts.logIfDue(0, drainCounts);
  for (let second = 0; second < 120; second++) {
    counts.set("update/update", (counts.get("update/update") ?? 0) + 1);
    if (second === 70) counts.set("insert/insert", 1);
    conflicts.logIfDue(second * 1_000, drainCounts);
  }
  conflicts.logIfDue(2 * MINUTE_MS, drainCounts);
  assert.deepEqual(log.entries.map(({ fields }) => fields), [
    { "update/update": 1 },
    { "update/update": 60 },
    { "update/update": 59, "insert/insert": 1 },
  ]);
  assert.deepEqual(log.entries.map(({ message }) => message.includes("same ID")), [false, false, true]);
});

test("the status prints each problem once, with its start time", () => {
  const since = "2026-12-18T02:00:00.000Z";
  const problem = (subject: "node" | "broker" | "shard" | "table", name: string | null, reason: string) =>
    ({ subject, name, reason, since, times: 1, stands: true }) as const;
  const report: StatusReport = {
    db: "my.db",
    running: true,
    node: "a",
    connected: true,
    broker: "b",
    shards: [{ stream: "changes-1", cursor: 1, end: 2, publisher: "ready", stopped: "a gap" }],
    pending: [],
    parked: [{ table: "users", changes: 3, reason: "no column x" }],
    stops: ["the disk is full"],
    excluded: [],
  };
  const problems = [
    problem("node", null, "the disk is full"),
    problem("shard", "changes-1", "a gap"),
    problem("shard", "changes-1", "nearly full"),
    problem("table", "Users", "no column y"),
  ];
  const formatLines = (status: StatusReport) => formatStatus(status).split("\n").slice(4);
  const faults = listFaults({ dbPath: "my.db", folder: "my.db-marmot" } as NodePlace, { ...report, problems });
  assert.deepEqual(formatLines({ ...report, faults }), [
    "behind     1 message",
    "stopped    changes-1: a gap",
    "pending    0",
    "parked     users: 3 changes",
    `problem    node: the disk is full (since ${since})`,
    `problem    shard changes-1: a gap (since ${since})`,
    `problem    shard changes-1: nearly full (since ${since})`,
    `remedy     replication_blocked: ${faults[0]!.remedy}`,
    `problem    table Users: no column y (since ${since})`,
    `remedy     incomplete_tables: ${faults[3]!.remedy}`,
    "backup     no continuous backup",
  ]);
  assert.deepEqual(formatLines(report).filter((line) => line.includes("since")), []);

  const brokerLine = (changes: Partial<StatusReport>) => formatStatus({ ...report, ...changes }).split("\n")[3];
  const noQuorum = problem("broker", null, "Waiting for the brokers at 10.0.0.2:4223");
  assert.equal(brokerLine({ problems }), "broker     b (connected)");
  assert.equal(brokerLine({ problems: [{ ...noQuorum, stands: false }] }), "broker     b (connected)");
  assert.equal(brokerLine({ problems: [noQuorum] }), "broker     b (unavailable)");
  const noHub = { ...problem("shard", "changes-1", "Cannot receive"), code: "stream_unavailable" } as const;
  assert.equal(brokerLine({ problems: [noHub] }), "broker     b (unavailable)");
  assert.equal(brokerLine({ problems: [noQuorum], connected: false }), "broker     b (unreachable)");
});

test("lists a reason shared by two conditions once, until both have cleared it", () => {
  const problems = createProblems(createRecordingLog());
  const conditions = ["cannot store snapshots", "cannot archive changes"].map((message) =>
    problems.condition({ subject: "node", message, warnsOnly: true })
  );
  const reasons = () => problems.active.map(({ reason }) => reason);
  for (const condition of conditions) condition.raise("the passphrase does not fit");
  assert.deepEqual(reasons(), ["the passphrase does not fit"]);
  conditions[0]!.clear();
  assert.deepEqual(reasons(), ["the passphrase does not fit"]);
  conditions[0]!.raise("the disk is full");
  assert.deepEqual(reasons(), ["the disk is full", "the passphrase does not fit"]);
});

test("warns each time a stream becomes nearly full, without stopping replication", async () => {
  const log = createRecordingLog();
  const problems = createProblems(log);
  const stream = new MemoryStream("changes-1");
  const sizes = [10, 90, 95, 50, 90];
  const found: (boolean | undefined)[] = [];
  const stop = new AbortController();
  stream.state = () => Promise.resolve({ firstSequence: 1, lastSequence: 7, bytes: sizes.shift()!, maxBytes: 100 });
  const sleep = () => {
    found.push(problems.active[0]?.stands);
    if (sizes.length === 0) stop.abort(new Error("enough"));
    return Promise.resolve();
  };
  const runtime = { ...systemRuntime(log), clock: { now: () => 0, sleep } };
  const states = new Map();
  await monitorStreamSizes(memoryBroker(stream), states, runtime, problems, stop.signal);
  assert.equal(states.get(stream).lastSequence, 7);
  assert.deepEqual(found, [undefined, false, false, undefined, false]);
  assert.deepEqual(log.entries.map(({ level, fields }) => [level, fields.bytes]), [["warn", 90], ["warn", 90]]);
});

test("a device reads the state of a nearly full stream, but does not warn of it", async () => {
  const log = createRecordingLog();
  const [problems, stream, stop] = [createProblems(log), new MemoryStream("changes-1"), new AbortController()];
  stream.state = () => Promise.resolve({ firstSequence: 1, lastSequence: 7, bytes: 90, maxBytes: 100 });
  const runtime = { ...systemRuntime(log), clock: { now: () => 0, sleep: () => Promise.resolve(stop.abort()) } };
  const { streams, registry } = memoryBroker(stream);
  const states = new Map();
  const device = { streams, registry: { ...registry, isDevice: true } };
  await monitorStreamSizes(device, states, runtime, problems, stop.signal);
  assert.equal(states.get(stream).bytes, 90);
  assert.deepEqual([problems.active, log.entries], [[], []]);
});
