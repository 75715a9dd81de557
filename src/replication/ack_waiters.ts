/** Tracks callers that are waiting for local changes to be read back from the stream. */
import { untilAborted } from "../core/async.ts";

interface Waiter {
  /** For each table that is still awaited, the highest entry that must be acknowledged. */
  readonly remaining: Map<string, number>;
  /** Resolves the wait. See `wait` for the meaning of the argument. */
  readonly finish: (isAcknowledged: boolean) => void;
}

export class AckWaiters {
  private readonly waiters = new Set<Waiter>();

  /**
   * Resolves with true when each table's entries up to the given number have been acknowledged. The number 0 means no
   * entries. Resolves with false if the wait is invalidated, in which case the caller must scan and wait again.
   */
  async wait(highest: readonly (readonly [table: string, seq: number])[], signal: AbortSignal): Promise<boolean> {
    const remaining = new Map(highest.filter(([, seq]) => seq > 0));
    if (remaining.size === 0) return true;
    const { promise, resolve } = Promise.withResolvers<boolean>();
    const waiter: Waiter = { remaining, finish: resolve };
    this.waiters.add(waiter);
    try {
      return await untilAborted(promise, signal);
    } finally {
      this.waiters.delete(waiter);
    }
  }

  /** Resolves all waits with false, because change logs were renamed or dropped and the awaited numbers are stale. */
  invalidate(): void {
    for (const { finish } of this.waiters) finish(false);
  }

  /**
   * Resolves the waits that a deletion of entries completes.
   * @param lowest the table's oldest remaining entry, or undefined if its log is empty
   */
  onAcknowledged(table: string, lowest: number | undefined): void {
    for (const { remaining, finish } of this.waiters) {
      if ((lowest ?? Infinity) > (remaining.get(table) ?? 0)) remaining.delete(table);
      if (remaining.size === 0) finish(true);
    }
  }
}
