/**
 * Lets one node at a time run a background task. The holder stores a claim in the task's registry entry and renews it
 * before it expires. The lease avoids duplicate work; it does not guarantee mutual exclusion.
 */
import type { KeyValueRegistry, RegistryKey } from "./registry_client.ts";

export interface Claim {
  readonly node: string;
  /** Expiry time by the holder's clock, in milliseconds since 1970. */
  readonly until: number;
}

export interface TaskLeaseOptions {
  readonly durationMs: number;
  /** Whether a node can acquire the lease again before its own claim has expired. */
  readonly reentrant: boolean;
}

/** Corrects a timestamp from a fast clock: an event cannot have happened after this node first read about it. */
export class TimestampClamp {
  private firstSeen: { readonly timestamp: number; readonly at: number } | undefined;

  constructor(private readonly now: () => number = () => Date.now()) {}

  clamp(timestamp: number): number {
    if (this.firstSeen?.timestamp !== timestamp) this.firstSeen = { timestamp, at: this.now() };
    return Math.min(timestamp, this.firstSeen.at);
  }
}

/** A holder that has finished writes the entry without its claim. One that gives up calls `release`. */
export class TaskLease<Entry extends { readonly claim?: Claim | undefined }> {
  private readonly claimTime: TimestampClamp;
  private acquiredAt = -Infinity;

  /** @param now returns the wall-clock time in milliseconds since 1970 */
  constructor(
    private readonly registry: KeyValueRegistry,
    private readonly key: RegistryKey<Entry>,
    private readonly options: TaskLeaseOptions,
    private readonly now: () => number = () => Date.now(),
  ) {
    this.claimTime = new TimestampClamp(now);
  }

  /** True during the first half of the lease's duration after a successful `acquire`. */
  get isFresh(): boolean {
    const ageMs = this.now() - this.acquiredAt;
    return ageMs >= 0 && ageMs < this.options.durationMs / 2;
  }

  /**
   * Claims the task if it is due and no other claim is in effect. Returns true on success.
   * @param isDue evaluated in the same compare-and-set operation as the claim
   */
  async acquire(node: string, isDue: (entry: Entry, now: number) => boolean = () => true): Promise<boolean> {
    const now = this.now();
    const until = now + this.options.durationMs;
    const { claim } = await this.key.update(this.registry, (entry) => {
      const isBlocked = this.isBlockedBy(entry.claim, node, now);
      return isDue(entry, now) && !isBlocked ? { ...entry, claim: { node, until } } : undefined;
    });
    const isAcquired = claim?.node === node && claim.until === until;
    this.acquiredAt = isAcquired ? now : -Infinity;
    return isAcquired;
  }

  /** Extends the claim of a running task. This replaces any claim that another node has made since. */
  async renew(node: string): Promise<void> {
    const claim = { node, until: this.now() + this.options.durationMs };
    await this.key.update(this.registry, (entry) => ({ ...entry, claim }));
  }

  /** Lets another node take over at once. The expired claim stays, and shows that some node still attempts the task. */
  async release(node: string): Promise<void> {
    this.acquiredAt = -Infinity;
    const claim = { node, until: this.now() - this.options.durationMs };
    await this.key.update(this.registry, (entry) => entry.claim?.node === node ? { ...entry, claim } : undefined);
  }

  private isBlockedBy(claim: Claim | undefined, node: string, now: number): boolean {
    const { durationMs, reentrant } = this.options;
    if (claim === undefined || (reentrant && claim.node === node)) return false;
    return this.claimTime.clamp(claim.until - durationMs) + durationMs > now;
  }
}
