/** Tests how many blocks of a large file are in transit at once. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate } from "node:timers/promises";
import { BlockUpload } from "../../../src/parts/uploads/block_upload.ts";
import { Slots } from "../../../src/parts/uploads/concurrency.ts";
import type { SyncContext } from "../../../src/parts/uploads/context.ts";
import { BLOCK_BYTES } from "../../../src/parts/uploads/block_store.ts";

const BLOCKS = 8;

/** Starts an upload whose deliveries and timers end only when the test says so. */
async function startUpload() {
  const inTransit: ((isDelivered: boolean) => void)[] = [];
  const timers: (() => void)[] = [];
  const shared: string[] = [];
  const counters = { acquired: 1 };
  const context = {
    lease: { counters },
    clock: { now: () => 0, sleep: () => new Promise<void>((resolve) => timers.push(resolve)) },
    blocks: {
      store: { has: () => true },
      uploads: new Set(),
      sendSlots: new Slots(BLOCKS),
      deliver: () => new Promise((resolve) => inTransit.push(resolve)),
      share: (digest: string) => Promise.resolve(shared.push(digest)),
    },
  };
  const upload = new BlockUpload(context as unknown as SyncContext, BLOCKS * BLOCK_BYTES);
  const finished = (async () => {
    for (let index = 0; index < BLOCKS; index++) await upload.add(Uint8Array.of(index));
    await upload.finish();
  })();
  const endDelivery = async (isDelivered = true) => {
    inTransit.shift()!(isDelivered);
    await setImmediate();
  };
  const passTime = async () => {
    for (const fire of timers.splice(0)) fire();
    await setImmediate();
  };
  await setImmediate();
  return { upload, counters, inTransit, shared, finished, endDelivery, passTime };
}

test("the first block goes alone, and the others go two at a time", async () => {
  const { inTransit, finished, endDelivery } = await startUpload();
  const counts = [];
  for (; inTransit.length > 0; await endDelivery()) counts.push(inTransit.length);
  await finished;
  assert.deepEqual(counts, [1, 2, 2, 2, 2, 2, 2, 1]);
});

test("beside other writes, quick deliveries go one at a time", async () => {
  const { counters, inTransit, finished, endDelivery } = await startUpload();
  counters.acquired++;
  const counts = [];
  for (; inTransit.length > 0; await endDelivery()) counts.push(inTransit.length);
  await finished;
  assert.deepEqual(counts, Array(BLOCKS).fill(1));
});

test("beside other writes, slow deliveries still overlap, but only two", async () => {
  const { counters, inTransit, endDelivery, passTime } = await startUpload();
  counters.acquired++;
  await endDelivery();
  await passTime();
  assert.equal(inTransit.length, 2);
  await passTime();
  assert.equal(inTransit.length, 2);
});

test("after a failed delivery, that block and the rest go to the brokers without pauses", async () => {
  const { upload, counters, shared, finished, endDelivery } = await startUpload();
  counters.acquired++;
  await endDelivery();
  await endDelivery(false);
  await finished;
  assert.deepEqual(shared, upload.digests.slice(1));
});
