/**
 * Ensures that only one process runs with each node ID, using a key that expires unless its holder renews it. Renewals
 * are rare, because they are a large part of an idle node's traffic. A process that wants the lease asks for one.
 */
import { setTimeout as sleep } from "node:timers/promises";
import type { Lease } from "../core/broker_interface.ts";
import { IdentityConflictError, unlessFailing } from "../core/errors.ts";
import type { Log } from "../core/runtime_interface.ts";
import { runTask, type WakeSource } from "../core/task_runner.ts";
import { systemClock } from "../runtime/system_runtime.ts";
import type { KvEntry, KvStore } from "./kv_store.ts";

export interface LeaseTimes {
  /** Must be a whole number of seconds, the server's TTL resolution. */
  readonly ttlMs: number;
  readonly renewMs: number;
  /** Interval between checks while waiting for another holder's lease to expire. */
  readonly pollMs: number;
  /** A lease is taken over if its holder does not renew it for this long, although asked to. */
  readonly answerMs: number;
}

export const LEASE_TIMES: LeaseTimes = { ttlMs: 20_000, renewMs: 14_000, pollMs: 500, answerMs: 10_000 };
/** A device's lease can outlast a reboot, so its successor waits only briefly for an answer. */
export const DEVICE_LEASE_TIMES: LeaseTimes = { ...LEASE_TIMES, ttlMs: 70_000, renewMs: 60_000, answerMs: 3_000 };

export interface LeaseClaim {
  readonly nodeId: string;
  readonly nonce: string;
  readonly holder: string;
}

/** The value of a lease key, stored as JSON. */
type LeaseValue = Omit<LeaseClaim, "nodeId">;

/** Acquires the lease for a node ID and keeps renewing it. See `Registry.lease`. */
export async function acquireLease(
  store: KvStore,
  key: string,
  claim: LeaseClaim,
  times: LeaseTimes,
  log: Log,
  signal: AbortSignal | undefined,
): Promise<Lease> {
  const deadline = performance.now() + times.answerMs;
  let first: KvEntry | undefined;
  for (;;) {
    const stored = await store.get(key);
    const current = parseLease(stored);
    const isAbandoned = stored.revision === first?.revision && performance.now() > deadline;
    if (current === undefined || current.nonce === claim.nonce || current.holder === claim.holder || isAbandoned) {
      const revision = await store.set(key, serializeClaim(claim), stored.revision, times.ttlMs);
      if (revision !== undefined) return keepLease(store, key, claim, times, revision);
      continue;
    }
    if (first === undefined) log.info("waiting for another holder's lease to expire", { holder: current.holder });
    first ??= stored;
    if (stored.revision !== first.revision) throw identityConflictError(claim, current);
    store.announce(getRenewalRequestKey(key), "");
    await sleep(times.pollMs, undefined, { signal });
  }
}

function getRenewalRequestKey(key: string): string {
  return `${key}.renew`;
}

function serializeClaim({ nonce, holder }: LeaseClaim): string {
  return JSON.stringify({ nonce, holder });
}

/** Returns undefined if the key is free. An unparsable value counts as a lease with an unknown holder. */
function parseLease({ text }: KvEntry): LeaseValue | undefined {
  if (text === undefined) return undefined;
  const value: unknown = unlessFailing(() => JSON.parse(text));
  if (typeof value === "object" && value !== null && "nonce" in value && "holder" in value) {
    return { nonce: String(value.nonce), holder: String(value.holder) };
  }
  return { nonce: "", holder: text };
}

function identityConflictError(claim: LeaseClaim, current: LeaseValue): IdentityConflictError {
  return new IdentityConflictError(
    `Cannot run as node ${claim.nodeId}: another running process (${current.holder}) has the same identity. The ` +
      "node's database file or its whole machine was probably copied. Local writes remain in this database. Stop the " +
      "other process, or save those writes and create a copy with its own identity: `marmot clone DATABASE COPY` " +
      '(see "Clone or move a server" in docs/operate/recover.md).',
  );
}

/** Renews a lease until it is released or lost. After a broker outage, it is reacquired. */
function keepLease(store: KvStore, key: string, claim: LeaseClaim, times: LeaseTimes, revision: number): Lease {
  const { link } = store;
  const [lost, released] = [new AbortController(), new AbortController()];
  const write = (expected: number) => store.set(key, serializeClaim(claim), expected, times.ttlMs);
  /** Handles a revision conflict: the key expired, a renewal's response was lost, or another process took the lease. */
  const reacquire = async () => {
    const stored = await store.get(key);
    const current = parseLease(stored);
    if (current === undefined || current.nonce === claim.nonce) return await write(stored.revision);
    released.abort();
    lost.abort(identityConflictError(claim, current));
  };
  const run = async () => {
    const renewed = await write(revision) ?? await reacquire();
    if (renewed === undefined) throw new Error("another process has written its key");
    revision = renewed;
  };
  const wakeOn: WakeSource[] = [
    (wake) => link.onChange(wake),
    (wake) => store.onAnnouncement(getRenewalRequestKey(key), wake),
  ];
  const task = { name: "renew the node's lease", wakeOn, intervalMs: times.renewMs, startsAsleep: true, run };
  const renewing = runTask(task, { runtime: { clock: systemClock, log: link.log }, signal: released.signal });
  const release = async () => {
    if (released.signal.aborted) return;
    released.abort();
    await link.requestCleanup(() => renewing.then(() => lost.signal.aborted || store.delete(key, revision)));
  };
  return { lost: lost.signal, release };
}
