/** Tests the reason and the deadline of a commit's wait. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { decideCommit, type Pacing, type Postponement } from "../../../src/replication/commit_decision.ts";

const BOOKKEEPING: Postponement = {
  kind: "bookkeeping",
  since: 0,
  isAwaited: false,
  lastAppCommitAt: 0,
  hasOpenTransaction: false,
  work: [],
  isWorkStarting: false,
  maxDelayMs: Infinity,
};
const PACING: Pacing = { schemaUntil: 3_000, batchUntil: 3_050, throttledUntil: 3_060, isUrgent: false };

/** Sleeps until each deadline. */
function listWaits(changes: Partial<Postponement>, pacing?: Pacing): string[] {
  const waits: string[] = [];
  const decide = (now: number) => decideCommit(now, { ...BOOKKEEPING, ...changes }, pacing);
  for (let wait = decide(0); wait !== undefined; wait = decide(wait.until)) waits.push(`${wait.reason} ${wait.until}`);
  return waits;
}

test("each reason takes one sleep", () => {
  assert.deepEqual(listWaits({}, PACING), ["application 750", "schema 3000", "batch 3050", "throttle 3060"]);
  assert.deepEqual(listWaits({ kind: "work", work: [0] }), ["leased_work 2000"]);
});

test("an awaited and urgent commit waits only for short work and for the schema", () => {
  const awaited = { kind: "work", work: [-500], isAwaited: true } as const;
  assert.deepEqual(listWaits(awaited, { ...PACING, isUrgent: true }), ["short_work 1500", "schema 3000"]);
  assert.deepEqual(listWaits({ ...awaited, isWorkStarting: true }), []);
});

test("an open transaction postpones bookkeeping only up to its limit", () => {
  assert.equal(listWaits({ hasOpenTransaction: true }).at(-1), "application 30000");
  assert.equal(listWaits({ kind: "loneWriter", hasOpenTransaction: true }).at(-1), "application 600000");
});
