/** Reports a problem when waiting for commit windows causes most of the replication lag. */
import type { Condition, Problems } from "../../core/problems.ts";

/** Shorter waits are not worth a warning, however frequent they are. */
const MIN_WAIT_MS = 100;
/** The total wait that is reported. It exceeds the time that Marmot needs to detect that readers never write. */
const REPORT_AFTER_MS = 3_000;
/** The waits are forgotten, and the problem is cleared, after this long without another. */
const EXPIRY_MS = 30_000;

const REASON = "most of the replication lag is spent waiting for gaps between the application's transactions. If " +
  "every transaction that writes starts with BEGIN IMMEDIATE, set --max-apply-delay 0ms";

export class ApplyDelayMonitor {
  private readonly problem: Condition;
  private totalMs = 0;
  private expiresAt = -Infinity;

  constructor(problems: Problems) {
    const message = "changes from other nodes are delayed";
    this.problem = problems.condition({ subject: "node", message, level: "warn", warnsOnly: true });
  }

  /** Records a transaction that waited `waitedMs` for a window, and whose oldest message was then `lagMs` old. */
  recordWait(now: number, waitedMs: number, lagMs: number): void {
    if (waitedMs < MIN_WAIT_MS || 2 * waitedMs < lagMs) return;
    this.totalMs += waitedMs;
    this.expiresAt = now + EXPIRY_MS;
    if (this.totalMs >= REPORT_AFTER_MS) this.problem.raise(REASON, {}, "apply_delay");
  }

  clearIfExpired(now: number): void {
    if (now < this.expiresAt) return;
    this.totalMs = 0;
    this.problem.clear();
  }
}
