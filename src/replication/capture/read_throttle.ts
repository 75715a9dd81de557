/** Limits read snapshots to half of the elapsed time, so that the WAL can be checkpointed. */

/** Reading pauses once the time in snapshots exceeds the time between them by this much. */
const MAX_DEBT_MS = 5;

/**
 * Balances the time in read snapshots against the time between them, on average. A continuous reader would prevent WAL
 * checkpoints. Work between snapshots, such as encoding and sending, counts as a pause.
 */
export class ReadThrottle {
  private debtMs = 0;
  private lastReadEnd = 0;
  /** No entries may be read before this time. */
  private pausedUntil = 0;

  /** @param now Returns the current time in milliseconds. */
  constructor(private readonly now: () => number) {}

  /**
   * Returns the time until entries may be read again, in milliseconds.
   * @param isWriting Whether another connection is writing. If not, pauses are useless and the debt is cleared.
   */
  getDelayMs(isWriting: boolean): number {
    if (!isWriting) [this.debtMs, this.pausedUntil] = [0, 0];
    return Math.max(0, this.pausedUntil - this.now());
  }

  /** Runs `snapshot` and adds its duration to the debt. */
  read<T>(snapshot: () => T): T {
    const start = this.now();
    this.debtMs = Math.max(0, this.debtMs - (start - this.lastReadEnd));
    try {
      return snapshot();
    } finally {
      this.lastReadEnd = this.now();
      this.debtMs += this.lastReadEnd - start;
      if (this.debtMs > MAX_DEBT_MS) this.pausedUntil = this.lastReadEnd + this.debtMs;
    }
  }
}
