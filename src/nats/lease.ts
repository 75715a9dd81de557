/**
 * Ensures that only one process runs with each node ID, using a key that expires unless its holder renews it. Renewals
 * are rare, because they are a large part of an idle node's traffic. A process that wants the lease asks for one.
 */
import { setTimeout as sleep } from "node:timers/promises";
import type { Lease } from "../core/broker_interface.ts";
import { errorMessage, IdentityConflictError, unlessFailing } from "../core/errors.ts";
import type { Log } from "../core/runtime_interface.ts";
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

/** Version 0.3 does not ask for a renewal, and takes over a lease that has not been renewed for 15 seconds. */
export const LEASE_TIMES: LeaseTimes = { ttlMs: 20_000, renewMs: 14_000, pollMs: 500, answerMs: 10_000 };
/** The delay before a failed renewal is repeated, unless regular renewals are more frequent. */
const RETRY_MS = 3_000;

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
      if (revision !== undefined) return new RenewedLease(store, key, claim, times, log, revision);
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
      "other process, or save those writes and create a copy with its own identity: marmot clone --db-path A --to B " +
      '(see "Clone or move a server" in docs/operate/recover.md).',
  );
}

/** A lease that is renewed until it is released or lost. After a broker outage, it is reacquired. */
class RenewedLease implements Lease {
  readonly #lost = new AbortController();
  #timer: ReturnType<typeof setTimeout> | undefined;
  #renewing: Promise<void> | undefined;
  #released = false;
  readonly #stopWatchingLink: () => void;
  readonly #stopWatchingRequests: () => void;

  constructor(
    private readonly store: KvStore,
    private readonly key: string,
    private readonly claim: LeaseClaim,
    private readonly times: LeaseTimes,
    private readonly log: Log,
    private revision: number,
  ) {
    this.#stopWatchingLink = store.link.onChange((connected) => {
      if (connected) this.#scheduleRenewal(0);
    });
    this.#stopWatchingRequests = store.onAnnouncement(getRenewalRequestKey(key), () => this.#scheduleRenewal(0));
    this.#scheduleRenewal(times.renewMs);
  }

  get lost(): AbortSignal {
    return this.#lost.signal;
  }

  async release(): Promise<void> {
    if (this.#released) return;
    this.#stopRenewing();
    await this.store.link.requestCleanup(() => this.#deleteKey());
  }

  async #deleteKey(): Promise<void> {
    await this.#renewing;
    if (this.lost.aborted) return;
    await this.store.delete(this.key, this.revision);
  }

  #stopRenewing(): void {
    this.#released = true;
    clearTimeout(this.#timer);
    this.#stopWatchingLink();
    this.#stopWatchingRequests();
  }

  #scheduleRenewal(ms: number): void {
    clearTimeout(this.#timer);
    if (this.#released) return;
    this.#timer = setTimeout(() => {
      this.#renewing ??= this.#renew().then((isRenewed) => {
        this.#renewing = undefined;
        this.#scheduleRenewal(Math.min(this.times.renewMs, isRenewed ? Infinity : RETRY_MS));
      });
    }, ms);
  }

  async #renew(): Promise<boolean> {
    if (!this.store.link.connected) return false;
    try {
      const renewed = await this.store.set(this.key, serializeClaim(this.claim), this.revision, this.times.ttlMs);
      const revision = renewed ?? await this.#reacquire();
      this.revision = revision ?? this.revision;
      return revision !== undefined;
    } catch (error) {
      this.log.debug("lease renewal failed; will retry", {
        error: errorMessage(error),
      });
      return false;
    }
  }

  /** Handles a revision conflict: the key expired, a renewal's response was lost, or another process took the lease. */
  async #reacquire(): Promise<number | undefined> {
    const stored = await this.store.get(this.key);
    const current = parseLease(stored);
    if (current !== undefined && current.nonce !== this.claim.nonce) {
      this.#stopRenewing();
      this.#lost.abort(identityConflictError(this.claim, current));
      return undefined;
    }
    return await this.store.set(this.key, serializeClaim(this.claim), stored.revision, this.times.ttlMs);
  }
}
