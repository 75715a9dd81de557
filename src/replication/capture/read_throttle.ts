/** Leaves as much time without a read snapshot as with one, so that the WAL can be checkpointed. */

/** Read snapshots may be ahead of the pauses between them by so much, ms */
const AHEAD_MS = 5;

/**
 * Pauses between read snapshots are as long as these, if not each then some together: a reader that is always there keeps
 * the WAL from being checkpointed. What is done in between, such as encoding and sending, is a pause.
 */
export class ReadPace {
  private ahead = 0;
  private end = 0;
  /** no entries are to be read before this time, ms */
  private after = 0;

  /** @param now tells the time, ms */
  constructor(private readonly now: () => number) {}

  /**
   * @param isWriting does somebody else write? Pauses help nobody otherwise, and are not made up for later
   * @returns how long no entries are to be read, ms
   */
  rest(isWriting: boolean): number {
    if (!isWriting) [this.ahead, this.after] = [0, 0];
    return Math.max(0, this.after - this.now());
  }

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
