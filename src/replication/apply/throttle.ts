/** Limits the length and frequency of apply transactions, so that the application keeps priority (I6). */
import type { Delivery } from "../../wire/acceptance.ts";
import type { Queues } from "./shard_queues.ts";

/** The limits for one apply transaction and the pause after it. */
export interface Pace {
  /** The transaction applies whole batches until it has held the lock for this long. */
  readonly ms: number;
  /** No further message is prepared once this many changes are ready. */
  readonly changes: number;
  /** How many times to try the lock without sleeping. See `transaction`. */
  readonly tries: number;
  /** The minimum time from the start of this transaction to the start of the next. */
  readonly apartMs: number;
  /** The pause after the transaction as a multiple of its duration, so that pauses grow on a loaded machine. */
  readonly rests: number;
}

/** The limits while the application is not writing. */
export const FULL_PACE: Pace = { ms: 10, changes: 5_000, tries: 1, apartMs: 0, rests: 0 };

/**
 * The limits while the application is writing. They leave the lock free about 90% of the time, because a blocked
 * application retries only after 1, 3, 8 and 18 ms (SQLite's busy handler), and one that upgrades a read transaction
 * fails. This allows about 30,000 rows per second; any excess waits in the stream. A continuous writer releases the
 * lock for only microseconds at a time, and 100 attempts take about 2 ms.
 */
const GENTLE_PACE: Pace = { ms: 1, changes: 250, tries: 100, apartMs: 5, rests: 8 };

/**
 * The limits after the application has left no commit window for too long. It may be failed or blocked regardless, so
 * the transaction applies as much as possible.
 */
export const DUE_PACE: Pace = { ...FULL_PACE, tries: GENTLE_PACE.tries };

/**
 * The limits under lag, longest lag first. On an overloaded machine every transaction is slow, whatever it contains. A
 * lagging node overwrites changes that it has not seen, which causes conflicts, so its share of the lock grows with the
 * lag.
 */
const HURRIED_PACES: readonly (readonly [waitedMs: number, pace: Pace])[] = [
  [15_000, { ms: 10, changes: 5_000, tries: 100, apartMs: 5, rests: 1 }],
  [3_000, { ms: 3, changes: 1_000, tries: 100, apartMs: 5, rests: 4 }],
];

/** Caps the pause. Otherwise a node whose pending entries make every transaction slow would never catch up. */
const REST_LIMIT_MS = 100;

/**
 * After a long wait, SQLite's busy handler tries the lock only every 100 ms. A transaction that took at least this
 * long, or that split a batch, is therefore followed by a pause of BUSY_HANDLER_PAUSE_MS.
 */
const LONG_MS = 1_000;
const LET_IN_MS = 150;

/** Returns the earliest start of the next transaction, after one that ran from `start` to `end`. */
export function nextTransaction(pace: Pace, start: number, end: number, isCut = false): number {
  const letIn = isCut || end - start >= LONG_MS ? LET_IN_MS : 0;
  return Math.max(start + pace.apartMs, end + Math.max(letIn, Math.min(REST_LIMIT_MS, pace.rests * (end - start))));
}

/**
 * Returns the limits for the next transaction.
 * @param lagMs how long the oldest queued message has waited
 */
export function paceFor(isWriting: boolean, waitedMs: number): Pace {
  if (!isWriting) return FULL_PACE;
  return HURRIED_PACES.find(([after]) => waitedMs >= after)?.[1] ?? GENTLE_PACE;
}

/** The interval at which the end of each queue is sampled. */
const NOTED_MS = 500;

/** The sequence of a queue's last message at the time `since`. */
interface Mark {
  readonly sequence: number;
  readonly since: number;
}

/** Estimates how long messages stay queued. Under load the queues are never empty, so it follows sampled messages. */
export class Backlog {
  /** The samples whose messages are still queued, by shard and oldest first. */
  private readonly marks = new Map<number, Mark[]>();

  /** Samples the queues and returns a lower bound for the wait of the oldest queued message, in milliseconds. */
  waited(now: number, queues: Queues): number {
    let since = now;
    for (const [shard, deliveries] of queues) {
      const [first, last] = [deliveries[0], deliveries.at(-1)];
      const marks = this.marks.get(shard) ?? [];
      this.marks.set(shard, marks);
      while (marks.length > 0 && (first === undefined || marks[0]!.sequence < first.sequence)) marks.shift();
      const noted = marks.at(-1)?.since ?? -Infinity;
      if (last !== undefined && now - noted >= NOTED_MS) marks.push({ sequence: last.sequence, since: now });
      since = Math.min(since, marks[0]?.since ?? now);
    }
    return now - since;
  }
}

/**
 * Messages that only acknowledge local entries are delayed and applied together, up to these limits. Every transaction
 * takes the lock from the application and fails its read transactions that are about to write.
 */
const ACKNOWLEDGE_MS = 50;
const ACKNOWLEDGE_MESSAGES = 64;
const ACKNOWLEDGE_BYTES = 128 * 1024;

/** Delays transactions that would only acknowledge entries. */
export class AcknowledgingPace {
  private since: number | undefined;

  /**
   * Returns how much longer the queued messages may wait, in milliseconds, or 0 if they must be applied now.
   * @param isAckOnly returns true if a message is expected only to acknowledge entries
   */
  wait(now: number, queues: Queues, onlyAcknowledges: (shard: number, delivery: Delivery) => boolean): number {
    this.since ??= now;
    const left = this.since + ACKNOWLEDGE_MS - now;
    return left > 0 && this.isLittle(queues, onlyAcknowledges) ? left : 0;
  }

  /** Ends the current delay. Call this after each commit. */
  applied(): void {
    this.since = undefined;
  }

  private isLittle(queues: Queues, onlyAcknowledges: (shard: number, delivery: Delivery) => boolean): boolean {
    let [messages, bytes] = [0, 0];
    for (const [shard, deliveries] of queues) {
      for (const delivery of deliveries) {
        bytes += delivery.data.length;
        if (++messages > ACKNOWLEDGE_MESSAGES || bytes > ACKNOWLEDGE_BYTES) return false;
        if (!onlyAcknowledges(shard, delivery)) return false;
      }
    }
    return true;
  }
}
