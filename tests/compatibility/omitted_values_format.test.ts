/** Tests a patch of message version 5, written by the first version that omitted large unchanged values. */
import assert from "node:assert/strict";
import { Buffer } from "node:buffer";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { decodeFrame, encodeFrame } from "../../src/wire/frame_codec.ts";
import { decodeMessage, encodeMessage } from "../../src/wire/message_codec.ts";

const FIXTURE = JSON.parse(readFileSync(new URL("formats/omitted_values.json", import.meta.url), "utf8"));

test("reads and writes a patch that omits a value", () => {
  const data = new Uint8Array(Buffer.from(FIXTURE.message, "base64"));
  const message = decodeMessage(data);
  const tables = decodeFrame(message.frame);
  const { values, patch, omitted } = tables[0]!.changes[0]!;
  assert.deepEqual({ version: data[0], values, patch, omitted }, {
    version: 5,
    values: [1n, 7n, null],
    patch: ".=.",
    omitted: [2],
  });
  assert.deepEqual(encodeMessage({ ...message, frame: encodeFrame(tables) }), data);
});
