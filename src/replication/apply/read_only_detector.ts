/**
 * Detects when waiting for the application's readers is pointless. A read-heavy application has overlapping read
 * transactions that never leave a commit window and never write, so every wait would run to its limit.
 */

/** The application counts as read-only after this much fruitless waiting since its last commit. */
const EVIDENCE_MS = 2_000;
/**
 * A transaction that Marmot's commit has failed leaves no commit behind, so an application that starts to write could
 * go unnoticed. Marmot therefore stops skipping at this interval and waits again, which lets such a transaction finish.
 */
const SKIP_MS = 1_000;
const SHORT_PROBE_MS = 100;
/** The interval between waits of the full length, for transactions that take longer than a short probe. */
const FULL_PROBE_INTERVAL_MS = 30_000;

export class ReadOnlyDetector {
  /** The application commit since which `fruitlessMs` is counted. */
  private countedSince = -Infinity;
  private fruitlessMs = 0;
  private skipUntil = -Infinity;
  private nextFullProbeAt = -Infinity;

  /** @param lastAppCommitAt returns the time at which a commit by another process was last observed */
  constructor(private readonly lastAppCommitAt: () => number) {}

  /** Returns how long a wait may last: 0 to skip it, or Infinity to use the normal limits. */
  maxWaitMs(now: number): number {
    if (!this.isReadOnly()) return Infinity;
    if (now < this.skipUntil) return 0;
    return now < this.nextFullProbeAt ? SHORT_PROBE_MS : Infinity;
  }

  /** Records a wait that reached its limit without finding a window. */
  recordExpiredWait(since: number, now: number): void {
    const lastCommit = this.lastAppCommitAt();
    if (lastCommit !== this.countedSince) [this.countedSince, this.fruitlessMs] = [lastCommit, 0];
    const wasFullLength = this.maxWaitMs(now) === Infinity;
    this.fruitlessMs += Math.max(0, now - Math.max(since, lastCommit));
    if (!this.isReadOnly()) return;
    this.skipUntil = now + SKIP_MS;
    if (wasFullLength) this.nextFullProbeAt = now + FULL_PROBE_INTERVAL_MS;
  }

  private isReadOnly(): boolean {
    return this.fruitlessMs >= EVIDENCE_MS && this.lastAppCommitAt() === this.countedSince;
  }
}
