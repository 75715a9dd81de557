/** Tests the health check behind `marmot status --check`, using a virtual clock. */
import assert from "node:assert/strict";
import { utimesSync } from "node:fs";
import { DatabaseSync } from "node:sqlite";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import type { Broker } from "../../src/core/broker_interface.ts";
import { checkHealth } from "../../src/state/health_check.ts";
import { type Node, startNode } from "../../src/node/node.ts";
import { systemRuntime } from "../../src/runtime/system_runtime.ts";
import { readStatus } from "../../src/state/status.ts";
import { LimitedDisk } from "../harness/disk.ts";
import { skipTest } from "../harness/skip.ts";
import { createRecordingLog } from "../harness/recording_log.ts";
import { memoryBroker, MemoryStream } from "../harness/memory_stream.ts";
import { type TempFolder, tempFolder } from "../harness/tmp.ts";

const LIMIT_MS = 20_000;
const NEVER = new AbortController().signal;

interface Setting {
  readonly folder: TempFolder;
  readonly path: string;
  readonly node: Node;
  /** Runs the health check. Returns its failure, if any, and the virtual time that it took in milliseconds. */
  check(meanwhile?: () => Promise<void> | void): Promise<[wrong: string | undefined, ms: number]>;
  /** Reports the broker connection as established or lost. */
  connected(is: boolean): void;
}

async function withNode(body: (setting: Setting) => Promise<void>, dbPath?: string): Promise<void> {
  await using folder = await tempFolder();
  const path = dbPath ?? folder.file("my.db");
  new DatabaseSync(path).exec("PRAGMA journal_mode = WAL; CREATE TABLE t(id INTEGER PRIMARY KEY, v)");
  let tell: Parameters<Broker["onConnection"]>[0] = () => {};
  const stream = new MemoryStream("changes-1");
  stream.autoDeliver = true;
  const onConnection: Broker["onConnection"] = (listener) => {
    tell = listener;
    listener(true);
    return () => {};
  };
  const connect = () => Promise.resolve({ ...memoryBroker(stream), onConnection });
  const node = await startNode({ dbPath: path, connect, runtime: systemRuntime(createRecordingLog()) });
  const check: Setting["check"] = async (meanwhile) => {
    let time = 0;
    const clock = {
      now: () => time,
      sleep: async (ms: number) => {
        time += ms;
        await meanwhile?.();
      },
    };
    return [(await checkHealth(path, clock, NEVER)).failure, time];
  };
  try {
    await node.settled(AbortSignal.timeout(LIMIT_MS));
    await body({ folder, path, node, check, connected: (is) => tell(is) });
  } finally {
    await node.stop();
  }
}

/** Polls until the condition holds, because the node writes its status at most twice per second. */
async function until(what: () => Promise<boolean>): Promise<void> {
  for (const end = performance.now() + LIMIT_MS; !await what(); await sleep(50)) {
    if (performance.now() > end) throw new Error(`timed out waiting for ${what}`);
  }
}

test("passes on the first attempt for a node that is replicating", () =>
  withNode(async ({ check }) => {
    await until(async () => (await check())[1] === 0);
    assert.deepEqual(await check(), [undefined, 0]);
  }));

test("ignores a brief broker outage and reports a lasting one", () =>
  withNode(async ({ path, check, connected }) => {
    const says = (is: boolean) => until(async () => (await readStatus(path)).connected === is);
    await says(true);
    connected(false);
    await says(false);
    const back = async () => {
      connected(true);
      await says(true);
    };
    assert.deepEqual(await check(back), [undefined, 250]);
    connected(false);
    await says(false);
    assert.deepEqual(await check(), ["broker: the connection was lost", 5_000]);
  }));

test("reports that Marmot is not running after allowing time for a restart", () =>
  withNode(async ({ path, node, check }) => {
    await node.stop();
    assert.deepEqual(await check(), [`Marmot is not running on ${path}`, 5_000]);
  }));

test("reports a node as unresponsive when it has not updated its status for a minute", () =>
  withNode(async ({ folder, check }) => {
    await until(async () => (await check())[1] === 0);
    const old = Date.now() / 1_000 - 90;
    utimesSync(folder.file("my.db-marmot", "status.json"), old, old);
    assert.match((await check())[0] ?? "", /^Marmot is unresponsive: it has not updated its status for 9\d s$/);
  }));

test("fails on a full disk although the status file shows no problem", async (context) => {
  await using folder = await tempFolder();
  await using disk = await LimitedDisk.mount(folder.file("disk"), 4 * 2 ** 20) ?? null;
  if (disk === null) return skipTest(context, "cannot mount a size-limited file system");
  await withNode(async ({ check }) => {
    await until(async () => (await check())[1] === 0);
    await disk.fill();
    assert.match((await check(() => disk.fill()))[0] ?? "", /^node: the disk is full \(\d+ bytes free at .*my\.db\)/);
    await disk.free();
    await until(async () => (await check())[0] === undefined);
  }, `${disk.path}/my.db`);
});
