import assert from "node:assert/strict";
import { test } from "node:test";
import type { Delivery } from "../../src/wire/acceptance.ts";
import { ReadThrottle } from "../../src/replication/capture/read_throttle.ts";
import { AckBatcher, chooseLimits, computeNextStart, LagEstimator } from "../../src/replication/apply/throttle.ts";
import type { ShardQueues } from "../../src/replication/apply/shard_queues.ts";

const OWN_BYTES = 100;
/** Longer than an application that waits for it would notice, and long enough to bring many together */
const [LEAST_MS, MOST_MS] = [20, 200];

function queues(...shards: (readonly ("own" | "foreign")[])[]): ShardQueues {
  const delivery = (origin: string) =>
    ({ data: new Uint8Array(OWN_BYTES), message: { origin } }) as unknown as Delivery;
  return new Map(shards.map((origins, shard) => [shard, origins.map(delivery)]));
}

const isOwn = (_: number, { message }: Delivery) => message.origin === "own";

test("what only acknowledges is taken together, a moment later", () => {
  const pace = new AckBatcher();
  const wait = pace.getDelayMs(1_000, queues(["own"]), isOwn);
  assert.ok(wait >= LEAST_MS && wait <= MOST_MS, `${wait} ms`);
  assert.equal(pace.getDelayMs(1_000 + wait - 1, queues(["own", "own"], ["own"]), isOwn), 1);
  assert.equal(pace.getDelayMs(1_000 + wait, queues(["own", "own"], ["own"]), isOwn), 0);
});

test("where a lock is in the way, what waited long enough is tried whenever it can be", () => {
  const pace = new AckBatcher();
  const wait = pace.getDelayMs(1_000, queues(["own"]), isOwn);
  for (let later = wait; later < 10 * wait; later++) {
    assert.equal(pace.getDelayMs(1_000 + later, queues(["own"]), isOwn), 0);
  }
  pace.reset();
  assert.equal(pace.getDelayMs(1_000 + 10 * wait, queues(["own"]), isOwn), wait);
});

test("rows of other nodes wait for nothing, and what was waiting goes with them", () => {
  const pace = new AckBatcher();
  assert.ok(pace.getDelayMs(1_000, queues(["own"]), isOwn) > 0);
  assert.equal(pace.getDelayMs(1_001, queues(["own"], ["own", "foreign"]), isOwn), 0);
});

test("much to acknowledge does not wait for more", () => {
  const many = Array.from({ length: 1_000 }, () => "own" as const);
  assert.equal(new AckBatcher().getDelayMs(1_000, queues(many), isOwn), 0);
  const few = queues(["own"]);
  const large = { data: new Uint8Array(10_000_000), message: { origin: "own" } } as unknown as Delivery;
  assert.equal(new AckBatcher().getDelayMs(1_000, new Map([...few, [1, [large]]]), isOwn), 0);
});

test("pauses between snapshots are as long as these: short ones together, long ones each", () => {
  let now = 1_000;
  const pace = new ReadThrottle(() => now);
  const snapshot = (ms: number) => pace.read(() => now += ms);
  for (let short = 0; short < 100; short++, now += 1) snapshot(1);
  assert.equal(pace.getDelayMs(true), 0);
  snapshot(40);
  assert.equal(pace.getDelayMs(true), 40);
  now += 30;
  snapshot(20);
  assert.equal(pace.getDelayMs(true), 30);
  now += 30;
  for (let short = 0; pace.getDelayMs(true) === 0; short++, now += 0.5) {
    assert.ok(short < 100);
    snapshot(1);
  }
  assert.ok(pace.getDelayMs(true) > 1);
});

test("while nobody else writes, snapshots need no pauses, and leave none for later", () => {
  let now = 1_000;
  const pace = new ReadThrottle(() => now);
  for (let short = 0; short < 1_000; short++, now += 0.5) {
    pace.read(() => now += 1);
    assert.equal(pace.getDelayMs(false), 0);
  }
  assert.equal(pace.getDelayMs(true), 0);
});

test("beside an application that writes, a node gets more of the lock the longer something waits", () => {
  const shareAfter = (waitedMs: number) => {
    const pace = chooseLimits(true, waitedMs);
    return pace.maxDurationMs / computeNextStart(pace, 0, pace.maxDurationMs);
  };
  const shares = [0, 4_000, 60_000].map(shareAfter);
  assert.deepEqual(shares, shares.toSorted((a, b) => a - b));
  assert.ok(shares[0]! < 0.2 && shares[2]! > 0.4, `${shares}`);
});

test("the oldest message that waits counts, and not that there is always some other one", () => {
  const backlog = new LagEstimator();
  const waiting = (first: number, last: number): ShardQueues => {
    const all = Array.from({ length: last - first + 1 }, (_, place) => ({ sequence: first + place }));
    return new Map([[0, []], [1, all as unknown as Delivery[]]]);
  };
  // one comes each second, and is applied at once
  for (let at = 1; at < 9; at++) assert.equal(backlog.measureLagMs(at * 1_000, waiting(at, at)), 0);
  // none is applied, and then one each second while another one comes
  for (let at = 9; at < 20; at++) assert.equal(backlog.measureLagMs(at * 1_000, waiting(9, at)), (at - 9) * 1_000);
  for (let at = 20; at < 60; at++) assert.equal(backlog.measureLagMs(at * 1_000, waiting(at - 10, at)), 10_000);
  assert.equal(backlog.measureLagMs(60_000, waiting(60, 60)), 0);
});
