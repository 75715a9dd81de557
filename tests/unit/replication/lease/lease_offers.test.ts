/** Tests when the lease's holder offers to run other nodes' requests, and when its workers must stop. */
import assert from "node:assert/strict";
import { test } from "node:test";
import type { AcquireOptions, LeaseUse } from "../../../../src/core/write_lease_interface.ts";
import type { LeaseLink } from "../../../../src/replication/lease/context.ts";
import { Offers } from "../../../../src/replication/lease/offers.ts";
import { type WriteFault, WriteFaults } from "../../../../src/replication/lease/write_faults.ts";
import { type LeaseSession, NodeWriteLease } from "../../../../src/replication/lease/write_lease.ts";
import { systemClock } from "../../../../src/runtime/system_runtime.ts";
import { createRecordingLog } from "../../../harness/doubles/recording_log.ts";

function createHolder(roundTripMs: number, work: AcquireOptions, isExposed = false) {
  const [lease, log] = [new NodeWriteLease({ ...systemClock, now: () => 0 }), createRecordingLog()];
  lease.session = { wake() {} } as LeaseSession;
  lease.recordRoundTrip(-roundTripMs);
  lease.forwarding.openMailbox("0123456789abcdef", { onMessage() {}, onUndelivered() {} }).setAccepting(true);
  lease.forwarding.connect({ isExposed, publish: () => true, subscribe: () => () => {} }, log);
  void lease.acquire(work);
  for (const waiter of lease.waiters) lease.admit(waiter, 0);
  const offers = new Offers({ lease, runtime: { log }, link: {} as LeaseLink, engine: { nodeId: "a" } });
  const step = (now: number, waiting?: LeaseUse, isBlocked = false, fault?: WriteFault) => {
    const queue = [
      { origin: "a", ticket: 1, use: work.use },
      ...waiting ? [{ origin: "b", ticket: 2, use: waiting }] : [],
    ];
    offers.step(now, { queue, isBlocked, allowsForwarding: !isBlocked, isReleasing: false, fault });
    return offers;
  };
  return { step, log, lease };
}

test("a near holder offers at once, a distant one only during slow work, and an exclusive one never", () => {
  assert.equal(createHolder(2, { use: "request" }).step(0).isOffering, true);
  const { step, lease } = createHolder(200, { use: "request" });
  assert.deepEqual([step(399).isOffering, step(400).isOffering], [false, true]);
  (lease.running as Set<unknown>).clear();
  assert.equal(step(401).isOffering, false);
  assert.equal(createHolder(2, { use: "exclusive" }).step(1_000).isOffering, false);
});

test("a request's ticket ends the turn only if it is not withdrawn, and a command's at once", () => {
  const { step } = createHolder(2, { use: "request" });
  assert.deepEqual([0, 100, 110].map((now) => step(now, "request").expectsWithdrawal), [true, true, false]);
  assert.equal(createHolder(2, { use: "request" }).step(0, "command").expectsWithdrawal, false);
});

test("a worker does not keep the lease on a node that cannot admit requests", () => {
  const wanted: LeaseUse[] = [];
  const { step } = createHolder(2, { use: "command", worker: { name: "queue", onWanted: (use) => wanted.push(use) } });
  assert.equal(step(0, "request", true).isOffering, false);
  assert.equal(wanted.length, 0);
  step(2_100, "request", true);
  assert.deepEqual(wanted, ["request"]);
});

test("forwarding through a remote broker without TLS causes a warning", () => {
  assert.match(createHolder(2, { use: "request" }, true).log.entries[0]!.message, /unencrypted/);
  assert.deepEqual(createHolder(2, { use: "request" }).log.entries, []);
});

function createWorkerHolder() {
  const wanted: LeaseUse[] = [];
  return {
    ...createHolder(2, { use: "command", worker: { name: "queue", onWanted: (use) => wanted.push(use) } }),
    wanted,
  };
}

test("a holder with a full disk withdraws its offer, and stops its worker only for another node", () => {
  const { step, wanted } = createWorkerHolder();
  assert.equal(step(0).isOffering, true);
  assert.equal(step(1, undefined, false, "storage").isOffering, false);
  step(60_000, "request", false, "storage");
  assert.equal(wanted.length, 0);
  step(62_100, "request", false, "storage");
  assert.equal(wanted.length, 1);
});

test("a worker outlasts a long transaction, unless that blocks another node for 20 seconds", () => {
  const { step, wanted } = createWorkerHolder();
  for (const now of [0, 19_000]) assert.equal(step(now, "request", false, "locked").isOffering, false);
  assert.equal(step(19_500, "request").expectsWithdrawal, true);
  assert.equal(wanted.length, 0);
  for (const now of [30_000, 50_000]) step(now, "request", false, "locked");
  assert.equal(wanted.length, 1);
});

test("a forwarded request counts against the hold limit only while its transaction blocks another one", () => {
  const { step, lease } = createHolder(2, { use: "request", ticket: 1 });
  assert.equal(step(1_000, undefined, false, "locked").contendedSince, undefined);
  void lease.acquire({ use: "request", ticket: 1 });
  for (const waiter of lease.waiters) lease.admit(waiter, 0);
  assert.equal(step(2_000, undefined, false, "locked").contendedSince, 2_000);
  assert.equal(step(3_000).contendedSince, undefined);
});

test("an exclusive application leaves a full disk only for a standby", () => {
  const { step, lease } = createHolder(2, { use: "exclusive" });
  const [work] = lease.running;
  step(0, "exclusive", false, "storage");
  step(60_000, undefined, false, "storage");
  assert.equal(work!.lost.signal.aborted, false);
  step(60_001, "exclusive", false, "storage");
  assert.equal(work!.lost.signal.aborted, true);
});

test("a write lock that is never free is a fault only without commits", () => {
  let version = 0;
  const faults = new WriteFaults({
    isStorageFailing: () => false,
    isLocked: () => true,
    readDataVersion: () => version,
  });
  for (; version < 5; version++) assert.equal(faults.find(version * 1_000), undefined);
  assert.deepEqual([5_000, 5_500, 6_000].map((now) => faults.find(now)), [undefined, undefined, "locked"]);
});
