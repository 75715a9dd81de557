/** Tests which records a node sends about its own ticket. */
import assert from "node:assert/strict";
import { test } from "node:test";
import {
  computeAuxiliaryPolicy,
  computeMainPolicy,
  decideTicket,
  type MainActivity,
  type TicketState,
} from "../../../../src/replication/lease/ticket.ts";

const IDLE_HOLDER: TicketState = {
  use: "request",
  phase: "uncontended",
  running: [],
  waiting: [],
  areWritesSent: true,
  isStopping: false,
};
const NOTHING = { kind: "wait", delayMs: Infinity };
const RELEASE = { kind: "release" };

function decide(state: Partial<TicketState>, activity: Partial<MainActivity> = {}) {
  const policy = computeMainPolicy({ isRepeated: true, isOffering: false, idleMs: 0, ownIdleMs: 0, ...activity });
  return decideTicket({ ...IDLE_HOLDER, ...state }, policy);
}

test("a node requests the strongest use of its work, once", () => {
  assert.deepEqual(decide({ use: null, phase: "pending" }), NOTHING);
  assert.deepEqual(decide({ use: null, phase: "pending", waiting: ["request"] }), { kind: "request", use: "request" });
  assert.deepEqual(decide({ phase: "pending", waiting: ["request"] }), NOTHING);
  assert.deepEqual(decide({ running: ["request"], waiting: ["command"] }), { kind: "request", use: "command" });
  assert.deepEqual(decide({ use: "command", running: ["request"] }), { kind: "request", use: "request" });
});

test("no release precedes running work or its unsent changes", () => {
  for (const phase of ["pending", "uncontended", "contended", "over"] as const) {
    for (const waiting of [[], ["request"]] as const) {
      assert.deepEqual(decide({ phase, waiting, isStopping: true, running: ["request"] }), NOTHING);
      assert.deepEqual(decide({ phase, waiting, isStopping: true, areWritesSent: false }), NOTHING);
    }
  }
});

test("work that has missed its turn queues behind the other nodes", () => {
  assert.deepEqual(decide({ phase: "contended", waiting: ["request"] }), NOTHING);
  assert.deepEqual(decide({ phase: "over", waiting: ["request"] }), { kind: "requeue", use: "request" });
});

test("an idle holder keeps the lease for a second only if it will probably write next", () => {
  assert.deepEqual(decide({}, { idleMs: 400 }), { kind: "wait", delayMs: 600 });
  assert.deepEqual(decide({}, { idleMs: 1_000 }), RELEASE);
  assert.deepEqual(decide({}, { isRepeated: false }), RELEASE);
  for (const phase of ["pending", "contended", "over"] as const) assert.deepEqual(decide({ phase }), RELEASE);
  assert.deepEqual(decide({ use: "exclusive" }), RELEASE);
  assert.deepEqual(decide({ isStopping: true }), RELEASE);
});

test("forwarded requests keep the lease for two seconds after the holder's own", () => {
  const offering = { isRepeated: false, isOffering: true };
  assert.deepEqual(decide({}, { ...offering, ownIdleMs: 1_700 }), { kind: "wait", delayMs: 300 });
  assert.deepEqual(decide({}, { ...offering, ownIdleMs: 2_000 }), RELEASE);
});

test("an auxiliary follows the main lease, and requests its own again in a new turn", () => {
  const kept = computeAuxiliaryPolicy({ isKept: true, needsRequest: true });
  assert.equal(decideTicket(IDLE_HOLDER, kept).kind, "wait");
  assert.deepEqual(decideTicket({ ...IDLE_HOLDER, waiting: ["request"] }, kept), { kind: "request", use: "request" });
  assert.deepEqual(decideTicket(IDLE_HOLDER, computeAuxiliaryPolicy({ isKept: false, needsRequest: false })), RELEASE);
});
