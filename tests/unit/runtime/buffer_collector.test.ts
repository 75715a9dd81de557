/** Tests when a bulk transfer asks for a garbage collection. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { collectBuffers } from "../../../src/runtime/buffer_collector.ts";

const MIB = 2 ** 20;

test("a minor collection follows every 2 MiB, if the runtime exposes its collector", () => {
  const runtime = globalThis as { gc?(options: unknown): void };
  const original = runtime.gc;
  const calls: unknown[] = [];
  try {
    runtime.gc = undefined;
    collectBuffers(2 * MIB);
    runtime.gc = (options) => calls.push(options);
    for (let count = 0; count < 11; count++) collectBuffers(MIB / 2);
    assert.deepEqual(calls, [{ type: "minor" }, { type: "minor" }]);
  } finally {
    runtime.gc = original;
  }
});
