/** Limits the length and frequency of apply transactions, so that the application keeps priority (I6). */
import type { Delivery } from "../../wire/acceptance.ts";
import type { ShardQueues } from "./shard_queues.ts";

/** The limits for one apply transaction and the pause after it. */
export interface ApplyLimits {
  /** The transaction applies whole batches until it has held the lock for this long. */
  readonly maxDurationMs: number;
  /** No further message is prepared once this many changes are ready. */
  readonly maxChanges: number;
  /** How many times to try the lock without sleeping. See `transaction`. */
  readonly lockAttempts: number;
  /** The minimum time from the start of this transaction to the start of the next. */
  readonly minIntervalMs: number;
  /** The pause after the transaction as a multiple of its duration, so that pauses grow on a loaded machine. */
  readonly pauseFactor: number;
  /** Up to this much time that was lost waiting for the lock is deducted from the following pauses. Defaults to 0. */
  readonly maxCreditMs?: number;
}

/** The limits while the application is not writing. */
export const IDLE_LIMITS: ApplyLimits = {
  maxDurationMs: 10,
  maxChanges: 5_000,
  lockAttempts: 1,
  minIntervalMs: 0,
  pauseFactor: 0,
};

/**
 * The limits while the application is writing. They leave the lock free about 90% of the time, because a blocked
 * application retries only after 1, 3, 8 and 18 ms (SQLite's busy handler), and one that upgrades a read transaction
 * fails. This allows about 30,000 rows per second; any excess waits in the stream. A continuous writer releases the
 * lock for only microseconds at a time, and 100 attempts take about 2 ms.
 */
const SHARED_LIMITS: ApplyLimits = {
  maxDurationMs: 1,
  maxChanges: 250,
  lockAttempts: 100,
  minIntervalMs: 5,
  pauseFactor: 8,
};

/**
 * The limits after the application has left no commit window for too long. It may be failed or blocked regardless, so
 * the transaction applies as much as possible.
 */
export const OVERDUE_LIMITS: ApplyLimits = { ...IDLE_LIMITS, lockAttempts: SHARED_LIMITS.lockAttempts };

/** The limits that divide the time equally between Marmot and the application. */
export const EQUAL_SHARE_LIMITS: ApplyLimits = {
  ...SHARED_LIMITS,
  maxDurationMs: 10,
  maxChanges: 5_000,
  pauseFactor: 1,
};

/**
 * The limits under lag, longest lag first. A lagging node overwrites changes that it has not seen, which causes
 * conflicts, so its share of the lock grows with the lag. If every node writes at full speed, only the time that the
 * applications spend waiting for the lock keeps the lag bounded.
 */
const CATCH_UP_LIMITS: readonly (readonly [lagMs: number, limits: ApplyLimits])[] = [
  [1_000, { ...EQUAL_SHARE_LIMITS, maxDurationMs: 25, pauseFactor: 1 / 3, maxCreditMs: 100 }],
  [500, { ...EQUAL_SHARE_LIMITS, maxCreditMs: 50 }],
  [250, { ...SHARED_LIMITS, maxDurationMs: 3, maxChanges: 1_000, pauseFactor: 3 }],
];

/** Caps the pause. Otherwise a node whose pending entries make every transaction slow would never catch up. */
const MAX_PAUSE_MS = 100;

/**
 * After a long wait, SQLite's busy handler tries the lock only every 100 ms. A transaction that took at least this
 * long, or that split a batch, is therefore followed by a pause of BUSY_HANDLER_PAUSE_MS.
 */
const LONG_TRANSACTION_MS = 1_000;
const BUSY_HANDLER_PAUSE_MS = 150;

/**
 * Returns the earliest start of the next transaction, after one that ran from `start` to `end`. The result is in the
 * past while credit remains.
 * @param dueAt the previous result. Against a continuous writer, a transaction can start long after it was due.
 */
export function computeNextStart(
  limits: ApplyLimits,
  start: number,
  end: number,
  isSplit = false,
  dueAt = start,
): number {
  if (isSplit || end - start >= LONG_TRANSACTION_MS) return end + BUSY_HANDLER_PAUSE_MS;
  const pauseMs = Math.min(MAX_PAUSE_MS, limits.pauseFactor * (end - start));
  return Math.max(start + limits.minIntervalMs, end + pauseMs) - Math.min(limits.maxCreditMs ?? 0, start - dueAt);
}

/**
 * Returns the limits for the next transaction.
 * @param lagMs see `LagEstimator`
 */
export function chooseLimits(isWriting: boolean, lagMs: number): ApplyLimits {
  if (!isWriting) return IDLE_LIMITS;
  return CATCH_UP_LIMITS.find(([minLagMs]) => lagMs >= minLagMs)?.[1] ?? SHARED_LIMITS;
}

/** The rate at which the clock offset is forgotten, so that a step of the broker's clock does not count as lag forever. */
const OFFSET_DRIFT = 0.02;

/**
 * Estimates the age of queued messages, which includes their wait in the broker and the network. The broker's clock may
 * differ from this node's, so ages are relative to the message that arrived fastest.
 */
export class LagEstimator {
  private offsetMs = Infinity;
  private measuredAt = 0;

  /** Returns the age of the oldest queued message, in milliseconds. */
  measureLagMs(now: number, queues: ShardQueues): number {
    this.offsetMs += OFFSET_DRIFT * (now - this.measuredAt);
    this.measuredAt = now;
    let oldestTime = Infinity;
    for (const deliveries of queues.values()) {
      if (deliveries.length === 0) continue;
      this.offsetMs = Math.min(this.offsetMs, now - deliveries.at(-1)!.time);
      oldestTime = Math.min(oldestTime, deliveries[0]!.time);
    }
    return Math.max(0, now - oldestTime - this.offsetMs);
  }
}

/**
 * Messages that only acknowledge local entries are delayed and applied together, up to these limits. Every transaction
 * takes the lock from the application and fails its read transactions that are about to write.
 */
const MAX_ACK_DELAY_MS = 50;
const MAX_DELAYED_ACK_MESSAGES = 64;
const MAX_DELAYED_ACK_BYTES = 128 * 1024;

/** Delays transactions that would only acknowledge entries. */
export class AckBatcher {
  private since: number | undefined;

  /**
   * Returns how much longer the queued messages may wait, in milliseconds, or 0 if they must be applied now.
   * @param isAckOnly returns true if a message is expected only to acknowledge entries
   */
  getDelayMs(now: number, queues: ShardQueues, isAckOnly: (shard: number, delivery: Delivery) => boolean): number {
    this.since ??= now;
    const remainingMs = this.since + MAX_ACK_DELAY_MS - now;
    return remainingMs > 0 && this.canDelay(queues, isAckOnly) ? remainingMs : 0;
  }

  /** Ends the current delay. Call this after each commit. */
  reset(): void {
    this.since = undefined;
  }

  private canDelay(queues: ShardQueues, isAckOnly: (shard: number, delivery: Delivery) => boolean): boolean {
    let [messages, bytes] = [0, 0];
    for (const [shard, deliveries] of queues) {
      for (const delivery of deliveries) {
        bytes += delivery.data.length;
        if (++messages > MAX_DELAYED_ACK_MESSAGES || bytes > MAX_DELAYED_ACK_BYTES) return false;
        if (!isAckOnly(shard, delivery)) return false;
      }
    }
    return true;
  }
}
