/** What `marmot status --check` finds, on a clock that the test moves. */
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
  /** @returns what is wrong, and how long it took to say so, ms */
  check(meanwhile?: () => Promise<void> | void): Promise<[wrong: string | undefined, ms: number]>;
  /** the broker is there, or not */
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

/** The node writes its status twice a second at most. */
async function until(what: () => Promise<boolean>): Promise<void> {
  for (const end = performance.now() + LIMIT_MS; !await what(); await sleep(50)) {
    if (performance.now() > end) throw new Error(`it never came to ${what}`);
  }
}

test("a node that replicates is well, at the first look", () =>
  withNode(async ({ check }) => {
    await until(async () => (await check())[1] === 0);
    assert.deepEqual(await check(), [undefined, 0]);
  }));

test("a broker that comes back at once is not told; one that stays away is", () =>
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

test("a Marmot that does not run is told after the time that a restart may take", () =>
  withNode(async ({ path, node, check }) => {
    await node.stop();
    assert.deepEqual(await check(), [`Marmot does not run on ${path}`, 5_000]);
  }));

test("a Marmot that has not written its status for a minute hangs", () =>
  withNode(async ({ folder, check }) => {
    await until(async () => (await check())[1] === 0);
    const old = Date.now() / 1_000 - 90;
    utimesSync(folder.file("my.db-marmot", "status.json"), old, old);
    assert.match((await check())[0] ?? "", /^Marmot has said nothing for 9\d s: it hangs$/);
  }));

test("fails on a full disk although the status file shows no problem", async (context) => {
  await using folder = await tempFolder();
  await using disk = await LimitedDisk.mount(folder.file("disk"), 4 * 2 ** 20) ?? null;
  if (disk === null) return skipTest(context, "no file system of limited size can be mounted here");
  await withNode(async ({ check }) => {
    await until(async () => (await check())[1] === 0);
    await disk.fill();
    assert.match((await check(() => disk.fill()))[0] ?? "", /^node: the disk is full \(\d+ bytes free at .*my\.db\)/);
    await disk.free();
    await until(async () => (await check())[0] === undefined);
  }, `${disk.path}/my.db`);
});
