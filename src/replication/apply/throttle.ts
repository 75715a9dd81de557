/** How capture and apply share the machine, and the write lock, with the application, which comes first (I6). */
import type { Delivery } from "../../wire/acceptance.ts";
import type { Queues } from "./shard_queues.ts";

export interface Pace {
  /** a transaction takes whole batches until it has run this long, ms */
  readonly ms: number;
  /** changes that are prepared for it before the lock is taken */
  readonly changes: number;
  /** how often the lock is tried without a pause: see `transaction` */
  readonly tries: number;
  /** the next transaction begins at least so long after this one began, ms, */
  readonly apartMs: number;
  /** and after this one ended so many times as long as it took: all takes longer when the machine is crowded */
  readonly rests: number;
}

/** Nobody else writes. */
export const FULL_PACE: Pace = { ms: 10, changes: 5_000, tries: 1, apartMs: 0, rests: 0 };

/**
 * The application writes. A commit of its own that has to wait tries again after 1, 3, 8 and 18 ms (SQLite's busy handler),
 * and one that upgrades a read transaction fails: the lock is free nine times out of ten. That is enough for some 30,000
 * rows a second; what more comes waits in the stream. Between transactions of a writer that never rests the lock is free
 * for some microseconds; 100 tries take about 2 ms.
 */
const GENTLE_PACE: Pace = { ms: 1, changes: 250, tries: 100, apartMs: 5, rests: 8 };

/** The application has left no pause for too long, and is refused or waits now: so it is for all that there is. */
export const DUE_PACE: Pace = { ...FULL_PACE, tries: GENTLE_PACE.tries };

/**
 * On a machine that has too much to do each transaction takes long, whatever is in it. A node that falls behind writes over what it
 * has not seen, and all of that becomes conflicts: so it gets more of the lock the longer something waits, ms.
 */
const HURRIED_PACES: readonly (readonly [waitedMs: number, pace: Pace])[] = [
  [15_000, { ms: 10, changes: 5_000, tries: 100, apartMs: 5, rests: 1 }],
  [3_000, { ms: 3, changes: 1_000, tries: 100, apartMs: 5, rests: 4 }],
];

/** A pause is no longer than this, ms: where pending entries make each transaction long, a node would never catch up. */
const REST_LIMIT_MS = 100;

/**
 * Whoever has waited for the lock for long looks for it every 100 ms (SQLite's busy handler): after a transaction that was as
 * long as this, or cut, it stays free for longer than that, ms.
 */
const LONG_MS = 1_000;
const LET_IN_MS = 150;

/** @returns when the next transaction may begin, after one from `start` to `end` */
export function nextTransaction(pace: Pace, start: number, end: number, isCut = false): number {
  const letIn = isCut || end - start >= LONG_MS ? LET_IN_MS : 0;
  return Math.max(start + pace.apartMs, end + Math.max(letIn, Math.min(REST_LIMIT_MS, pace.rests * (end - start))));
}

/** @param waitedMs how long something has been waiting to be applied */
export function paceFor(isWriting: boolean, waitedMs: number): Pace {
  if (!isWriting) return FULL_PACE;
  return HURRIED_PACES.find(([after]) => waitedMs >= after)?.[1] ?? GENTLE_PACE;
}

/** How often it is noted which messages are there, ms */
const NOTED_MS = 500;

/** The last message that was there at some time. */
interface Mark {
  readonly sequence: number;
  readonly since: number;
}

/** Tells how long messages wait, of which some are always there where much is written. */
export class Backlog {
  /** by shard, the oldest first: those that were not passed */
  private readonly marks = new Map<number, Mark[]>();

  /** @returns how long one of the messages has been there at least, ms */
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
 * What only acknowledges own entries waits for more of it, so long, ms, and up to so many messages, and bytes of them: each
 * transaction takes the lock from the application, and refuses those of its read transactions that want to write next.
 */
const ACKNOWLEDGE_MS = 50;
const ACKNOWLEDGE_MESSAGES = 64;
const ACKNOWLEDGE_BYTES = 128 * 1024;

/** When to take a transaction that changes no rows. */
export class AcknowledgingPace {
  private since: number | undefined;

  /**
   * @param onlyAcknowledges does a message that waits need no more than that?
   * @returns how long the messages that wait can go on doing so, ms; 0 when they are to be taken now
   */
  wait(now: number, queues: Queues, onlyAcknowledges: (shard: number, delivery: Delivery) => boolean): number {
    this.since ??= now;
    const left = this.since + ACKNOWLEDGE_MS - now;
    return left > 0 && this.isLittle(queues, onlyAcknowledges) ? left : 0;
  }

  /** A transaction was committed. */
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
