/** Tests when a node returns freed memory to the operating system. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { runMemoryTrimmer } from "../../../src/runtime/memory_trimmer.ts";

test("trims the heap at startup and after each interval, whether it was quiet or busy", async () => {
  const HOUR_MS = 3_600_000;
  // Any CPU time fills an interval of zero length.
  const intervals = [0, HOUR_MS, 0];
  const stop = new AbortController();
  const trimmedAt: number[] = [];
  let now = 0;
  const sleep = () => {
    if (intervals.length === 0) stop.abort();
    now += intervals.shift() ?? HOUR_MS;
    return Promise.resolve();
  };
  await runMemoryTrimmer({ now: () => now, sleep }, stop.signal, () => trimmedAt.push(now));
  assert.deepEqual(trimmedAt, [0, 0, HOUR_MS, HOUR_MS]);
});
