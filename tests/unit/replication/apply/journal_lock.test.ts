/** Tests when Marmot keeps new readers out of a database with a rollback journal. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { JournalLock } from "../../../../src/replication/apply/journal_lock.ts";
import { BusyError } from "../../../../src/sqlite/driver/connection.ts";

/** @param getRemainingMs returns the time until the readers that are open now have finished */
function createFixture(getRemainingMs: (now: number) => number) {
  const state = { now: 0, blockedMs: 0 };
  const beginExclusive = (waitMs: number) => {
    const remainingMs = getRemainingMs(state.now);
    state.blockedMs += Math.min(waitMs, remainingMs);
    state.now += Math.min(waitMs, remainingMs);
    if (remainingMs > waitMs) throw new BusyError("locked");
    return true;
  };
  const lock = new JournalLock({ beginExclusive }, { now: () => state.now });
  const measureDelay = () => {
    for (const start = state.now;; state.now += 3) {
      try {
        if (lock.begin(lock.isOverdue())) return state.now - start;
      } catch (error) {
        if (!(error instanceof BusyError)) throw error;
      }
    }
  };
  return { state, measureDelay };
}

test("lets a lone transaction finish without holding a lock", () => {
  const { state, measureDelay } = createFixture((now) => Math.max(0, 200 - now));
  measureDelay();
  assert.equal(state.blockedMs, 0);
});

test("stops looking for a gap once readers have left none", () => {
  const { measureDelay } = createFixture(() => 20);
  assert.ok(measureDelay() < 300);
  assert.ok(measureDelay() < 50);
});

test("spares a lone connection again after the other readers have gone", () => {
  const { state, measureDelay } = createFixture((now) => now < 1_000 ? 20 : Math.max(0, 100 - now % 200));
  const applyUntil = (end: number) => {
    for (; state.now < end; state.now += 110) measureDelay();
  };
  applyUntil(5_000);
  state.blockedMs = 0;
  applyUntil(10_000);
  assert.equal(state.blockedMs, 0);
});

test("outlasts slow pages", () => {
  assert.ok(createFixture(() => 300).measureDelay() < 5_000);
});

test("blocks other readers for about a tenth of the time beside a long one", () => {
  const { state, measureDelay } = createFixture((now) => Math.max(0, 120_000 - now));
  const delayMs = measureDelay();
  assert.ok(state.blockedMs < 0.12 * delayMs);
});
