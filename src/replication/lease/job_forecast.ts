/**
 * Predicts whether the application will write without the lease again, from the pauses between its earlier writes. A
 * rewind would discard such writes, so their node must not become the lease's home. See docs/internals/regions.md.
 */

/** A single write, such as one at the application's start, counts for this long. */
const MIN_EXPECTED_MS = 120_000;
/** Writes that are further apart than the runs of a daily job are unrelated. */
const MAX_PAUSE_MS = 26 * 3_600_000;

export class JobForecast {
  private writtenAt = -Infinity;
  private expectedUntil = -Infinity;

  /** Call it for each commit without the lease. */
  recordWrite(now: number): void {
    const pauseMs = now - this.writtenAt;
    const expectedMs = Math.max(MIN_EXPECTED_MS, pauseMs <= MAX_PAUSE_MS ? 2 * pauseMs : 0);
    this.expectedUntil = Math.max(this.expectedUntil, now + expectedMs);
    this.writtenAt = now;
  }

  expectsWrite(now: number): boolean {
    return now < this.expectedUntil;
  }
}
