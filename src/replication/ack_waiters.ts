/** Who waits until what an application wrote was read back from the stream. */
import { untilAborted } from "../core/async.ts";

interface Waiter {
  /** table → highest seq that must be acknowledged */
  readonly left: Map<string, number>;
  /** @param isBack false: names of logs, or numbers of entries, are others now */
  readonly done: (isBack: boolean) => void;
}

export class ReadBack {
  private readonly waiters = new Set<Waiter>();

  /**
   * Resolves when entries up to these seqs (0: none) have been acknowledged; with false when that can't be told any more,
   * and the caller must look again what there is.
   */
  async readBack(highest: readonly (readonly [table: string, seq: number])[], signal: AbortSignal): Promise<boolean> {
    const left = new Map(highest.filter(([, seq]) => seq > 0));
    if (left.size === 0) return true;
    const { promise, resolve } = Promise.withResolvers<boolean>();
    const waiter = { left, done: resolve };
    this.waiters.add(waiter);
    try {
      return await untilAborted(promise, signal);
    } finally {
      this.waiters.delete(waiter);
    }
  }

  /** Logs have other names, or are gone. */
  startAnew(): void {
    for (const { done } of this.waiters) done(false);
  }

  /** Entries of a table were deleted. @param lowest the oldest that is left, undefined when none is */
  acknowledged(table: string, lowest: number | undefined): void {
    for (const { left, done } of this.waiters) {
      if ((lowest ?? Infinity) > (left.get(table) ?? 0)) left.delete(table);
      if (left.size === 0) done(true);
    }
  }
}
