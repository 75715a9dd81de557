/** Tests which backlogs count as stalled. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { type BacklogSample, StallDetector } from "../../src/replication/stream/stall_detector.ts";

const IDLE = {
  applied: 0,
  appliedAgeMs: 0,
  incompleteBytes: 0,
  published: 0,
  isBehind: false,
  hasPending: () => false,
};
const PENDING = { hasPending: () => true };

/** Samples once a second for five minutes, and returns the first stall with its time. */
function findStall(sampleAt: (second: number) => Partial<BacklogSample>): string | undefined {
  const detector = new StallDetector();
  for (let second = 1; second <= 300; second++) {
    const direction = detector.update({ ...IDLE, ...sampleAt(second) }, 1_000);
    if (direction !== undefined) return `${direction} at ${second}`;
  }
  return undefined;
}

test("reports a backlog that has not advanced for a minute, counting from when it appeared", () => {
  assert.equal(findStall(() => ({})), undefined);
  assert.equal(findStall((second) => ({ isBehind: second > 100 })), "receiving at 160");
  assert.equal(findStall((second) => ({ hasPending: () => second > 100 })), "publishing at 160");
});

test("reports pending changes that are stuck while recent remote changes arrive", () => {
  assert.equal(findStall((second) => ({ ...PENDING, applied: second, appliedAgeMs: 1_000 })), "publishing at 60");
});

test("reports a message that keeps arriving from its beginning", () => {
  assert.equal(findStall((second) => ({ isBehind: true, incompleteBytes: second % 10 * 8_000 })), "receiving at 69");
});

test("does not report a slow transfer that advances", () => {
  const transfers: ((second: number) => Partial<BacklogSample>)[] = [
    (second) => ({ published: Math.floor(second / 50) }),
    (second) => ({ isBehind: true, incompleteBytes: second * 8_000 }),
    (second) => ({ isBehind: true, applied: Math.floor(second / 50), appliedAgeMs: 3_600_000 }),
  ];
  for (const transfer of transfers) {
    assert.equal(findStall((second) => ({ ...PENDING, ...transfer(second) })), undefined);
  }
});
