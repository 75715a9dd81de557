/** Tests the alignment of periodic work. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { alignDelay, timeUntilTick } from "../../../src/core/ticks.ts";

test("polls that start at different times run at the same tick", () => {
  assert.deepEqual([1_001, 1_400, 1_990].map((now) => now + timeUntilTick(now, 1_000)), [2_000, 2_000, 2_000]);
});

test("a timer that fires slightly early does not run twice for one tick", () => {
  assert.equal(1_999 + timeUntilTick(1_999, 1_000), 3_000);
});

test("a long pause ends on the nearest whole second, and a short one is unchanged", () => {
  assert.deepEqual([999, 1_020, 1_900].map((now) => now + alignDelay(now, 3_000)), [4_000, 4_000, 5_000]);
  assert.equal(alignDelay(1_020, 50), 50);
});
