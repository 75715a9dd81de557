/** Tests downloads from the broker's object store whose data disappears. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { jetstreamManager } from "@nats-io/jetstream";
import { connectNats } from "../../src/nats/connection.ts";
import { NatsStore } from "../../src/nats/object_store.ts";
import { waitUntil } from "../harness/cluster.ts";
import { startNatsServer } from "../harness/nats.ts";
import { createRecordingLog } from "../harness/recording_log.ts";

test("a download whose chunks are missing ends when it is aborted or the object is removed", async () => {
  await using server = await startNatsServer();
  const link = await connectNats({ urls: [server.url] }, createRecordingLog());
  try {
    const manager = await jetstreamManager(link.connection, { checkAPI: false });
    const store = new NatsStore(link, { name: "cache", replicas: 1 });
    const [{ signal }, cancelled] = [new AbortController(), new AbortController()];
    await store.put("chunk", new Uint8Array(100), signal);
    await manager.streams.purge("OBJ_cache", { filter: "$O.cache.C.>" });

    const [download, aborted] = [store.get("chunk", signal), store.get("chunk", cancelled.signal)];
    await waitUntil(
      "both downloads have started",
      async () => (await manager.streams.info("OBJ_cache")).state.consumer_count === 2,
    );
    cancelled.abort(new Error("cancelled"));
    await assert.rejects(aborted, /cancelled/);
    await store.remove("chunk", signal);
    assert.equal(await download, undefined);
  } finally {
    await link.close();
  }
});
