/** Tracks callers that are waiting for local changes to be read back from the stream. */
import { untilAborted } from "../core/async.ts";

interface Waiter {
  /** For each table that is still awaited, the highest entry that must be acknowledged. */
  readonly left: Map<string, number>;
  /** Resolves the wait. See `wait` for the meaning of the argument. */
  readonly done: (isBack: boolean) => void;
}

export class ReadBack {
  private readonly waiters = new Set<Waiter>();

  /**
   * Resolves with true when each table's entries up to the given number have been acknowledged. The number 0 means no
   * entries. Resolves with false if the wait is invalidated, in which case the caller must scan and wait again.
   */
  async readBack(highest: readonly (readonly [table: string, seq: number])[], signal: AbortSignal): Promise<boolean> {
    const left = new Map(highest.filter(([, seq]) => seq > 0));
    if (left.size === 0) return true;
    const { promise, resolve } = Promise.withResolvers<boolean>();
    const waiter: Waiter = { left, done: resolve };
    this.waiters.add(waiter);
    try {
      return await untilAborted(promise, signal);
    } finally {
      this.waiters.delete(waiter);
    }
  }

  /** Resolves all waits with false, because change logs were renamed or dropped and the awaited numbers are stale. */
  startAnew(): void {
    for (const { done } of this.waiters) done(false);
  }

  /**
   * Resolves the waits that a deletion of entries completes.
   * @param lowest the table's oldest remaining entry, or undefined if its log is empty
   */
  acknowledged(table: string, lowest: number | undefined): void {
    for (const { left, done } of this.waiters) {
      if ((lowest ?? Infinity) > (left.get(table) ?? 0)) left.delete(table);
      if (left.size === 0) done(true);
    }
  }
}
