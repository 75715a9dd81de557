/** Tests commit windows against an application whose read transactions overlap continuously, on a virtual clock. */
import assert from "node:assert/strict";
import { test } from "node:test";
import type { Runtime } from "../../src/core/runtime_interface.ts";
import { CommitWindows } from "../../src/replication/apply/commit_windows.ts";
import { openDatabase } from "../../src/sqlite/driver/connection.ts";

/** A replicated row arrives every millisecond, and some reader has always seen the latest commit. */
function createReceiver(maxDelayMs?: number) {
  const app = { now: 0, commits: 0, lastCommitAt: -Infinity };
  const runtime = {
    clock: { now: () => app.now },
    openTransactions: () => ({ reading: () => app.commits, writing: () => false }),
  } as unknown as Runtime;
  const windows = new CommitWindows(openDatabase(":memory:"), runtime, {
    maxDelayMs,
    lastAppCommitAt: () => app.lastCommitAt,
  });
  /**
   * Advances the clock. With `transactionMs`, the application also retries a transaction that reads and then writes.
   * @returns the share of rows that were applied at once, and the outcomes of the application's transactions
   */
  const run = (ms: number, transactionMs?: number) => {
    const result = { immediateShare: 0, committed: 0, rejected: 0 };
    let snapshot = { commits: app.commits, since: app.now };
    for (const end = app.now + ms; app.now < end; app.now++) {
      if (windows.tryRun(() => true)) {
        windows.recordCommit(false);
        app.commits++;
        result.immediateShare += 1 / ms;
      }
      if (transactionMs === undefined || app.now - snapshot.since < transactionMs) continue;
      if (snapshot.commits === app.commits) [app.commits, app.lastCommitAt] = [app.commits + 1, app.now];
      result[app.lastCommitAt === app.now ? "committed" : "rejected"]++;
      snapshot = { commits: app.commits, since: app.now };
    }
    return result;
  };
  return { run };
}

test("stops waiting for readers that never write", () => {
  const { run } = createReceiver();
  assert.ok(run(2_000).immediateShare < 0.01);
  assert.ok(run(120_000).immediateShare > 0.85);
});

test("protects an application that starts to write although its first transactions are rejected", () => {
  const { run } = createReceiver();
  run(10_000);
  assert.ok(run(1_200, 20).committed > 0);
  const { committed, rejected } = run(60_000, 20);
  assert.ok(rejected <= committed / 100, `${rejected} rejected, ${committed} committed`);
});

test("a transaction that outlasts the short probes commits during a full-length wait", () => {
  const { run } = createReceiver();
  run(10_000);
  assert.ok(run(32_000, 400).committed > 0);
});

test("never waits with a maximum delay of 0, even while the application writes", () => {
  assert.ok(createReceiver(0).run(1_000, 20).immediateShare > 0.99);
});

test("a short maximum delay bounds each wait", () => {
  const appliedPerSecond = 1_000 * createReceiver(50).run(1_000, 20).immediateShare;
  assert.ok(appliedPerSecond > 15 && appliedPerSecond < 21, String(appliedPerSecond));
});
