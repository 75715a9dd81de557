/** Tests when leased work is confirmed, with a stream whose deliveries the test controls. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { startNode } from "../../src/node/node.ts";
import { systemRuntime } from "../../src/runtime/system_runtime.ts";
import { memoryBroker, MemoryStream } from "../harness/memory_stream.ts";
import { createRecordingLog } from "../harness/recording_log.ts";
import { tempFolder } from "../harness/tmp.ts";

test("work that wrote nothing is confirmed only by a message that follows it", async () => {
  await using folder = await tempFolder();
  const stream = new MemoryStream("changes-1");
  const broker = memoryBroker(stream);
  const runtime = systemRuntime(createRecordingLog());
  const connect = () => Promise.resolve(broker);
  const node = await startNode({ dbPath: folder.file("a.db"), create: true, runtime, connect });
  try {
    const hold = await node.writeLease.acquire({ use: "request" });
    stream.autoDeliver = false;
    let isConfirmed = false;
    const confirmed = hold.release().then(() => isConfirmed = true);
    while (stream.inFlight.length === 0) await sleep(1);
    assert.equal(isConfirmed, false);
    stream.autoDeliver = true;
    stream.flush();
    assert.equal(await confirmed, true);
  } finally {
    await node.stop();
  }
});
