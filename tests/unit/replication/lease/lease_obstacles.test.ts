/** Tests how long a request waits for a node that cannot use the write lease. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { type ObstacleOptions, Obstacles } from "../../../../src/replication/lease/obstacles.ts";

test("a request waits for as long as its node makes progress with a migration", () => {
  let now = 0;
  const migrations = { allows: (activity: string) => activity !== "catch up", progressAt: 0 };
  const rejections: string[] = [];
  const obstacles = new Obstacles({
    runtime: { clock: { now: () => now } },
    lease: {
      waiters: new Set([{ use: "request" }]),
      reject: (_: unknown, error: Error) => rejections.push(error.message),
    },
    engine: { publishers: [{ kind: "ready", failing: {} }] },
    link: { isConnected: true, subscribers: [] },
    migrations,
    shards: 1,
  } as unknown as ObstacleOptions);
  const state = { isInUse: true, isRewinding: false, isGrantQueued: false };
  for (; now < 300_000; now += 10_000) {
    migrations.progressAt = now;
    obstacles.step(now, state);
  }
  assert.deepEqual([obstacles.isBlocked, rejections], [true, []]);
  obstacles.step(now, state);
  assert.match(rejections.join(), /applying a migration/);
});
