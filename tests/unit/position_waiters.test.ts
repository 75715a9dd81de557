/** Tests the load caused by requests that wait for a node to reach a position. */
import assert from "node:assert/strict";
import { DatabaseSync } from "node:sqlite";
import { test } from "node:test";
import { getPositionAfterWrites, waitUntilReached } from "../../src/http/position.ts";
import { startNode } from "../../src/node/node.ts";
import { systemRuntime } from "../../src/runtime/system_runtime.ts";
import { createRecordingLog } from "../harness/recording_log.ts";
import { memoryBroker, MemoryStream } from "../harness/memory_stream.ts";
import { tempFolder } from "../harness/tmp.ts";

const REQUESTS = 100;
const WAIT_MS = 500;
const LIMIT_MS = 20_000;
/** Each request reads the status once when it starts. The periodic checks after that are shared by all requests. */
const STATUSES = 2 * REQUESTS;

test("waiting requests share status checks and complete when the position is reached", async () => {
  await using folder = await tempFolder();
  const path = folder.file("my.db");
  using app = new DatabaseSync(path);
  app.exec("PRAGMA journal_mode = WAL; CREATE TABLE t(id INTEGER PRIMARY KEY, v)");
  const connect = () => Promise.resolve(memoryBroker(new MemoryStream("changes-1")));
  const node = await startNode({ dbPath: path, connect, runtime: systemRuntime(createRecordingLog()) });
  try {
    const ahead = async (messages: number) => {
      const [cluster, sequence] = (await getPositionAfterWrites(node, AbortSignal.timeout(LIMIT_MS))).split("-");
      return `${cluster}-${Number(sequence) + messages}`;
    };
    const never = await ahead(1_000);
    let asked = 0;
    const { status } = node;
    node.status = () => {
      asked++;
      return status();
    };
    const all = (position: string, limitMs: number) =>
      Promise.allSettled(
        Array.from({ length: REQUESTS }, () => waitUntilReached(node, position, AbortSignal.timeout(limitMs))),
      );
    for (const ended of await all(never, WAIT_MS)) {
      assert.match(String(ended.status === "rejected" && ended.reason), /Gave up waiting: this node is at \w+-\d+\./);
    }
    assert.ok(asked <= STATUSES, `the status was built ${asked} times`);

    const waiting = all(await ahead(1), LIMIT_MS);
    app.exec("INSERT INTO t VALUES (1, 'x')");
    for (const ended of await waiting) assert.equal(ended.status, "fulfilled");
  } finally {
    await node.stop();
  }
});
