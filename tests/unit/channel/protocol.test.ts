/** Tests how the channel finds its messages in the chunks of a socket. */
import assert from "node:assert/strict";
import { Buffer } from "node:buffer";
import { test } from "node:test";
import type { Connection } from "../../../src/channel/connection.ts";
import { receive } from "../../../src/channel/protocol.ts";

test("messages arrive whole wherever the chunks end", async () => {
  const messages = [{ name: "aé\uFEFF€😀b\uFEFF" }, { id: 1 }, { name: "\n" }];
  const bytes = Buffer.from(messages.map((message) => `${JSON.stringify(message)}\n`).join(""));
  for (let first = 1; first < bytes.length; first++) {
    for (let second = first + 1; second < bytes.length; second++) {
      const chunks = [bytes.subarray(0, first), bytes.subarray(first, second), bytes.subarray(second)];
      const received: unknown[] = [];
      await receive({ read: () => Promise.resolve(chunks.shift()) } as Connection, (one) => received.push(one));
      assert.deepEqual(received, messages, `split at ${first} and ${second}`);
    }
  }
});
