/** Limits read snapshots to half of the elapsed time, so that the WAL can be checkpointed. */

/** Reading pauses once the time in snapshots exceeds the time between them by this much. */
const AHEAD_MS = 5;

/**
 * Balances the time in read snapshots against the time between them, on average. A continuous reader would prevent WAL
 * checkpoints. Work between snapshots, such as encoding and sending, counts as a pause.
 */
export class ReadPace {
  private ahead = 0;
  private end = 0;
  /** No entries may be read before this time. */
  private after = 0;

  /** @param now Returns the current time in milliseconds. */
  constructor(private readonly now: () => number) {}

  /**
   * Returns the time until entries may be read again, in milliseconds.
   * @param isWriting Whether another connection is writing. If not, pauses are useless and the debt is cleared.
   */
  rest(isWriting: boolean): number {
    if (!isWriting) [this.ahead, this.after] = [0, 0];
    return Math.max(0, this.after - this.now());
  }

  /** Runs `snapshot` and adds its duration to the debt. */
  read<T>(snapshot: () => T): T {
    const start = this.now();
    this.ahead = Math.max(0, this.ahead - (start - this.end));
    try {
      return snapshot();
    } finally {
      this.end = this.now();
      this.ahead += this.end - start;
      if (this.ahead > AHEAD_MS) this.after = this.end + this.ahead;
    }
  }
}
