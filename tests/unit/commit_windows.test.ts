import assert from "node:assert/strict";
import { test } from "node:test";
import { CommitWindows } from "../../src/replication/apply/commit_windows.ts";
import type { Runtime } from "../../src/core/runtime_interface.ts";
import { openDatabase, transaction } from "../../src/sqlite/driver/connection.ts";

/** What the design promises: whoever leaves a transaction open is waited for so long, ms */
const PATIENCE_MS = 1_000;
/** and of an application that begins the next one at once, one transaction of so many is refused at most */
const AT_MOST_ONE_OF = 100;
const TRANSACTION_MS = 20;

/** An application whose transactions a test opens and ends, and a Marmot that wants to commit. */
function setting() {
  const state = {
    now: 0,
    reading: undefined as number | undefined,
    comes: undefined as number | undefined,
    tookAll: false,
  };
  const db = openDatabase(":memory:");
  const others = { reading: () => state.reading, writing: () => false };
  const clock = { now: () => state.now, sleep: () => Promise.resolve() };
  const windows = new CommitWindows(db, { clock, openTransactions: () => others } as unknown as Runtime);
  const commit = (isMore = false): boolean => {
    const done = windows.tryRun((takesAll) =>
      transaction(db, "IMMEDIATE", () => {
        state.tookAll = takesAll;
        state.reading ??= state.comes;
        return true;
      })
    );
    if (done) windows.recordCommit(isMore);
    return done === true;
  };
  return { state, commit, windows };
}

test("a transaction waits for whoever is inside of one, and for nothing else", () => {
  const { state, commit } = setting();
  assert.ok(commit());
  state.reading = 1;
  for (; state.now < PATIENCE_MS / 2; state.now++) assert.ok(!commit());
  state.reading = undefined;
  assert.ok(commit());
  assert.ok(commit());
});

test("whoever comes before the commit is not refused: it is rolled back", () => {
  const { state, commit } = setting();
  state.comes = 1;
  assert.ok(!commit());
  [state.comes, state.reading] = [undefined, undefined];
  state.now++;
  assert.ok(commit());
});

test("a transaction that stays open no longer counts after a second", () => {
  const { state, commit } = setting();
  state.reading = 1;
  for (; !commit(); state.now++) assert.ok(state.now <= PATIENCE_MS);
  assert.ok(state.now >= PATIENCE_MS - 1);
});

test("an application that begins its next transaction at once is refused once in a hundred times at most", () => {
  const { state, commit } = setting();
  let refused = 0;
  const times = 20 * AT_MOST_ONE_OF;
  for (let time = 1; time <= times; time++) {
    state.reading = time;
    let isRefused = false;
    for (let ms = 0; ms < TRANSACTION_MS; ms++, state.now++) isRefused = commit() || isRefused;
    if (isRefused) refused++;
  }
  assert.ok(refused > 0 && refused <= times / AT_MOST_ONE_OF, `${refused} of ${times}`);
});

test("a backlog that one transaction can't take is not kept waiting", () => {
  const { state, commit } = setting();
  let commits = 0;
  for (let time = 1; state.now < 20 * PATIENCE_MS; time++) {
    state.reading = time;
    for (let ms = 0; ms < TRANSACTION_MS; ms++, state.now++) {
      if (!commit(true)) continue;
      commits++;
      assert.ok(state.tookAll, "somebody was refused for little");
    }
  }
  assert.ok(commits > 20 * PATIENCE_MS / TRANSACTION_MS / 2, `${commits} commits`);
});
