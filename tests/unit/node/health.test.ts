/** Tests the health check behind `marmot status --check`, using a virtual clock, and the probes. */
import assert from "node:assert/strict";
import { readFileSync, utimesSync, writeFileSync } from "node:fs";
import { DatabaseSync } from "node:sqlite";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import type { Broker } from "../../../src/core/broker_interface.ts";
import type { Problem } from "../../../src/core/problems.ts";
import { findDatabase, tryLockNode } from "../../../src/state/data_directory.ts";
import { checkHealth } from "../../../src/state/health_check.ts";
import { type Node, startNode } from "../../../src/node/node.ts";
import { systemRuntime } from "../../../src/runtime/system_runtime.ts";
import { confirmProbe, runProbe } from "../../../src/state/probes.ts";
import { writeBrokerWait } from "../../../src/state/broker_wait.ts";
import { formatStatus, type NodeStatus, readStatus } from "../../../src/state/status.ts";
import { LimitedDisk } from "../../harness/faults/disk.ts";
import { skipTest } from "../../harness/runner/skip.ts";
import { createRecordingLog } from "../../harness/doubles/recording_log.ts";
import { memoryBroker, MemoryStream } from "../../harness/doubles/memory_stream.ts";
import { type TempFolder, tempFolder } from "../../harness/runner/tmp.ts";

const TIMEOUT_MS = 20_000;
const NEVER_ABORTED = new AbortController().signal;

interface Fixture {
  readonly folder: TempFolder;
  readonly path: string;
  readonly node: Node;
  /** Runs the health check. Returns its failure, if any, and the virtual time that it took in milliseconds. */
  check(onSleep?: () => Promise<void> | void): Promise<[wrong: string | undefined, ms: number]>;
  /** Reports the broker connection as established or lost. */
  connected(isConnected: boolean): void;
}

async function withNode(body: (fixture: Fixture) => Promise<void>, dbPath?: string): Promise<void> {
  await using folder = await tempFolder();
  const path = dbPath ?? folder.file("my.db");
  new DatabaseSync(path).exec("PRAGMA journal_mode = WAL; CREATE TABLE t(id INTEGER PRIMARY KEY, v)");
  let notifyConnection: Parameters<Broker["onConnection"]>[0] = () => {};
  const stream = new MemoryStream("changes-1");
  stream.autoDeliver = true;
  const onConnection: Broker["onConnection"] = (listener) => {
    notifyConnection = listener;
    listener(true);
    return () => {};
  };
  const connect = () => Promise.resolve({ ...memoryBroker(stream), onConnection });
  const node = await startNode({ dbPath: path, connect, runtime: systemRuntime(createRecordingLog()) });
  const check: Fixture["check"] = async (onSleep) => {
    let time = 0;
    const clock = {
      now: () => time,
      sleep: async (ms: number) => {
        time += ms;
        await onSleep?.();
      },
    };
    return [(await checkHealth(path, clock, NEVER_ABORTED)).failure, time];
  };
  try {
    await node.settled(AbortSignal.timeout(TIMEOUT_MS));
    await body({ folder, path, node, check, connected: (isConnected) => notifyConnection(isConnected) });
  } finally {
    await node.stop();
  }
}

/** Polls until the condition holds, because the node writes its status at most twice per second. */
async function until(condition: () => Promise<boolean>): Promise<void> {
  for (const end = performance.now() + TIMEOUT_MS; !await condition(); await sleep(50)) {
    if (performance.now() > end) throw new Error(`timed out waiting for ${condition}`);
  }
}

test("passes on the first attempt for a node that is replicating", () =>
  withNode(async ({ check }) => {
    await until(async () => (await check())[1] === 0);
    assert.deepEqual(await check(), [undefined, 0]);
  }));

test("ignores a brief broker outage and reports a lasting one", () =>
  withNode(async ({ path, check, connected }) => {
    const waitForStatus = (isConnected: boolean) =>
      until(async () => (await readStatus(path)).connected === isConnected);
    await waitForStatus(true);
    connected(false);
    await waitForStatus(false);
    const reconnect = async () => {
      connected(true);
      await waitForStatus(true);
    };
    assert.deepEqual(await check(reconnect), [undefined, 250]);
    connected(false);
    await waitForStatus(false);
    assert.deepEqual(await check(), ["broker: the connection was lost", 5_000]);
  }));

test("reports that Marmot is not running after allowing time for a restart", () =>
  withNode(async ({ path, node, check }) => {
    await node.stop();
    assert.deepEqual(await check(), [`Marmot is not running on ${path}`, 5_000]);
  }));

test("reports a node as unresponsive when it does not answer and has not updated its status for a minute", () =>
  withNode(async ({ folder, path, node, check }) => {
    await until(async () => (await check())[1] === 0);
    const [file, request] = [folder.file("my.db-marmot", "status.json"), folder.file("my.db-marmot", "status.request")];
    const old = Date.now() / 1_000 - 90;
    utimesSync(file, old, old);
    assert.deepEqual(await check(), [undefined, 0]);
    utimesSync(file, old, old);
    assert.equal(await confirmProbe("liveness", path), undefined);

    const status = readFileSync(file);
    await node.stop();
    using stack = new DisposableStack();
    stack.adopt(tryLockNode(findDatabase(path, false))!, (lock) => lock.release());
    writeFileSync(file, status);
    writeFileSync(request, "\0");
    const silentSince = Date.now() / 1_000 - 90;
    for (const one of [file, request]) utimesSync(one, silentSince, silentSince);
    assert.match((await check())[0] ?? "", /^Marmot is unresponsive: it has not updated its status for 9\d s$/);
  }));

test("fails on a full disk although the status file shows no problem", async (context) => {
  await using folder = await tempFolder();
  await using disk = await LimitedDisk.mount(folder.file("disk"), 4 * 2 ** 20) ?? null;
  if (disk === null) return skipTest(context, "cannot mount a size-limited file system");
  await withNode(async ({ check }) => {
    await until(async () => (await check())[1] === 0);
    await disk.fill();
    assert.match(
      (await check(() => disk.fill()))[0] ?? "",
      /^node: the disk is full \(under \d+ bytes free at .*my\.db\)/,
    );
    await disk.free();
    await until(async () => (await check())[0] === undefined);
  }, `${disk.path}/my.db`);
});

function listFailingProbes(path: string): string[] {
  return (["startup", "readiness", "liveness"] as const).filter((probe) => runProbe(probe, path) !== undefined);
}

test("the probes pass during a broker outage and while the database is locked, and fail once Marmot stops", () =>
  withNode(async ({ path, node, connected }) => {
    connected(false);
    await until(async () => (await readStatus(path)).problems?.length === 1);
    const application = new DatabaseSync(path, { timeout: TIMEOUT_MS });
    application.exec("BEGIN EXCLUSIVE");
    assert.deepEqual(listFailingProbes(path), []);
    application.close();
    await node.stop();
    assert.deepEqual(listFailingProbes(path), ["startup", "readiness", "liveness"]);
  }));

test("a probe asks the node if the status file lags behind it", () =>
  withNode(async ({ folder, path }) => {
    await until(async () => (await readStatus(path)).connected);
    const file = folder.file("my.db-marmot", "status.json");
    writeFileSync(file, JSON.stringify({ ...JSON.parse(readFileSync(file, "utf8")), connected: false, problems: [] }));
    assert.equal(runProbe("startup", path), "Marmot is connecting to its broker");
    assert.equal(await confirmProbe("startup", path), undefined);
  }));

test("a starting node does not report the connection of its killed predecessor", () =>
  withNode(async ({ folder, path, node }) => {
    await node.stop();
    const file = folder.file("my.db-marmot", "status.json");
    writeFileSync(file, JSON.stringify({ ...JSON.parse(readFileSync(file, "utf8")), ended: true, connected: true }));
    const lock = tryLockNode(findDatabase(path, false))!;
    const { running, connected } = await readStatus(path);
    lock.release();
    assert.deepEqual({ running, connected }, { running: true, connected: false });
  }));

test("each probe fails only for its own conditions", () =>
  withNode(async ({ folder, path, node }) => {
    await node.stop();
    const file = folder.file("my.db-marmot", "status.json");
    const base: NodeStatus = { ...JSON.parse(readFileSync(file, "utf8")), ended: false, connected: true };
    const problem = (subject: Problem["subject"], stands = true): Problem => (
      { subject, name: null, reason: "blocked", since: "", times: 1, stands }
    );
    const unavailable: Problem = { ...problem("shard"), code: "stream_unavailable" };
    const cases: [Partial<NodeStatus>, string[]][] = [
      [{ problems: [unavailable, { ...problem("node"), code: "backlog_stalled" }] }, []],
      [{ problems: [unavailable, problem("shard")] }, ["readiness"]],
      [{ ended: true }, ["startup", "readiness"]],
      [{ connected: false }, ["startup", "readiness"]],
      [{ problems: [problem("table"), problem("node", false)] }, []],
      [{ problems: [problem("broker"), problem("shard")] }, []],
      [{ problems: [problem("shard")] }, ["readiness"]],
      [{ problems: [problem("broker"), problem("node")] }, ["readiness"]],
      [{}, []],
    ];
    const lock = tryLockNode(findDatabase(path, false))!;
    for (const [status, failing] of cases) {
      writeFileSync(file, JSON.stringify({ ...base, ...status }));
      assert.deepEqual(listFailingProbes(path), failing, JSON.stringify(status));
    }
    const old = Date.now() / 1_000 - 90;
    utimesSync(file, old, old);
    assert.deepEqual(listFailingProbes(path), ["readiness", "liveness"]);
    lock.release();
  }));

test("the status says why a new node is unready", () =>
  withNode(async ({ folder, path }) => {
    await until(async () => (await readStatus(path)).connected);
    writeBrokerWait(folder.file("my.db-marmot"), "a broker is missing");
    assert.deepEqual(listFailingProbes(path), ["readiness"]);
    assert.match(formatStatus(await readStatus(path)), /^unready +a broker is missing$/m);
  }));

test("the startup probe does not pass on the status of a process that crashed", () =>
  withNode(async ({ folder, path, node }) => {
    await until(async () => (await readStatus(path)).connected);
    const file = folder.file("my.db-marmot", "status.json");
    const beforeCrash = readFileSync(file);
    await node.stop();
    writeFileSync(file, beforeCrash);
    const connect = () => Promise.reject(new Error("no broker"));
    const starting = startNode({ dbPath: path, connect, runtime: systemRuntime(createRecordingLog()) });
    assert.deepEqual(listFailingProbes(path), ["startup", "readiness"]);
    await assert.rejects(starting, /no broker/);
  }));
