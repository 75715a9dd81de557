/** Tests that Marmot schedules its commits between the application's transactions. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { CommitWindows } from "../../../src/replication/apply/commit_windows.ts";
import type { Runtime } from "../../../src/core/runtime_interface.ts";
import { openDatabase, transaction } from "../../../src/sqlite/driver/connection.ts";

/** The maximum wait for an application transaction that stays open. */
const MAX_READER_WAIT_MS = 1_000;
/** If an application runs transactions back to back, at most one in this many fails. */
const MIN_TRANSACTIONS_PER_FAILURE = 100;
const TRANSACTION_MS = 20;

/** Simulates an application whose transactions the test controls, and a node that tries to commit. */
function createFixture(maxDelayMs?: number) {
  const state = {
    now: 0,
    reading: undefined as number | undefined,
    readingBeforeCommit: undefined as number | undefined,
    wasUnthrottled: false,
    mayPostpone: false,
  };
  const db = openDatabase(":memory:");
  const appTransactions = { reading: () => state.reading, writing: () => false, overlaps: 0 };
  const clock = { now: () => state.now, sleep: () => Promise.resolve() };
  const windows = new CommitWindows(db, { clock, openTransactions: () => appTransactions } as unknown as Runtime, {
    maxDelayMs,
    lastAppCommitAt: () => state.now,
  });
  const commit = (hasBacklog = false): boolean => {
    const done = windows.tryRun((isUnthrottled) =>
      transaction(db, "IMMEDIATE", () => {
        state.wasUnthrottled = isUnthrottled;
        state.reading ??= state.readingBeforeCommit;
        return true;
      }), () => state.mayPostpone);
    if (done) windows.recordCommit(hasBacklog);
    return done === true;
  };
  /** Returns how long a commit waits for a transaction that stays open. */
  const measureWait = () => {
    const start = state.now;
    for (state.reading = 1; !commit(); state.now++) windows.observeReaders(state.now);
    return state.now - start;
  };
  return { state, commit, windows, appTransactions, measureWait };
}

test("waits only briefly while transactions overlap, and protects a lone connection again afterwards", () => {
  const { state, appTransactions, measureWait } = createFixture();
  appTransactions.overlaps = 2;
  assert.ok(measureWait() < 100);
  state.now += 3_000;
  assert.equal(measureWait(), MAX_READER_WAIT_MS);
});

test("an explicit delay applies to overlapping transactions too", () => {
  const { appTransactions, measureWait } = createFixture(700);
  appTransactions.overlaps = 2;
  assert.equal(measureWait(), 700);
});

test("delays a commit only while the application is in a transaction", () => {
  const { state, commit } = createFixture();
  assert.ok(commit());
  state.reading = 1;
  for (; state.now < MAX_READER_WAIT_MS / 2; state.now++) assert.ok(!commit());
  state.reading = undefined;
  assert.ok(commit());
  assert.ok(commit());
});

test("rolls back instead of failing an application transaction that starts before the commit", () => {
  const { state, commit } = createFixture();
  state.readingBeforeCommit = 1;
  assert.ok(!commit());
  [state.readingBeforeCommit, state.reading] = [undefined, undefined];
  state.now++;
  assert.ok(commit());
});

test("stops waiting after one second for a transaction that stays open", () => {
  const { state, commit } = createFixture();
  state.reading = 1;
  for (; !commit(); state.now++) assert.ok(state.now <= MAX_READER_WAIT_MS);
  assert.ok(state.now >= MAX_READER_WAIT_MS - 1);
});

test("waits longer, but within the timeout of /position, with a commit that only deletes entries", () => {
  const { state, commit } = createFixture();
  [state.reading, state.mayPostpone] = [1, true];
  for (; !commit(); state.now += 10) assert.ok(state.now < 5_000);
  assert.ok(state.now >= 3 * MAX_READER_WAIT_MS);
});

test("fails at most one in a hundred transactions of an application that runs them back to back", () => {
  const { state, commit } = createFixture();
  let failures = 0;
  const times = 20 * MIN_TRANSACTIONS_PER_FAILURE;
  for (let time = 1; time <= times; time++) {
    state.reading = time;
    let hasFailed = false;
    for (let ms = 0; ms < TRANSACTION_MS; ms++, state.now++) hasFailed = commit() || hasFailed;
    if (hasFailed) failures++;
  }
  assert.ok(failures > 0 && failures <= times / MIN_TRANSACTIONS_PER_FAILURE, `${failures} of ${times}`);
});

test("does not delay a backlog that is too large for one transaction", () => {
  const { state, commit } = createFixture();
  let commits = 0;
  for (let time = 1; state.now < 20 * MAX_READER_WAIT_MS; time++) {
    state.reading = time;
    for (let ms = 0; ms < TRANSACTION_MS; ms++, state.now++) {
      if (!commit(true)) continue;
      commits++;
      assert.ok(state.wasUnthrottled, "an application transaction failed for a throttled commit");
    }
  }
  assert.ok(commits > 20 * MAX_READER_WAIT_MS / TRANSACTION_MS / 2, `${commits} commits`);
});
