/** Handles errors in a step of the replication loop, such as a lock or a full disk. The step is always retried. */
import { errorMessage } from "../core/errors.ts";
import type { Condition, Problems } from "../core/problems.ts";
import { sqliteProblem } from "../sqlite/driver/connection.ts";
import { isLostTableError } from "../sqlite/install/restore_internal_tables.ts";

/** The retry delay when the database is locked. */
const BUSY_RETRY_MS = 3;
/** The retry delay after an error that is unlikely to clear immediately, such as a full disk. */
const ERROR_RETRY_MS = 1_000;
/** The retry delay while another process is dropping Marmot's internal tables. */
const DROPPED_TABLES_RETRY_MS = 10;
/** A lock that is held for this long is reported as a problem. */
const LOCK_WARNING_MS = 10_000;

export class StepErrorHandler {
  /** True once a step has failed because an internal table was dropped. */
  hasDroppedTables = false;
  private readonly lockProblem: Condition;
  private readonly errorProblem: Condition;
  private lockedSince: number | undefined;
  /** The number of waits for another process's lock, and their total retry delay in milliseconds. */
  readonly locks = { waits: 0, ms: 0 };

  constructor(problems: Problems) {
    this.lockProblem = problems.condition({ subject: "node", message: "the database is locked", level: "warn" });
    this.errorProblem = problems.condition({ subject: "node", message: "replication step failed; retrying" });
  }

  /** Clears the problems after a successful step. */
  recordSuccess(): void {
    this.lockProblem.clear();
    this.errorProblem.clear();
    this.lockedSince = undefined;
  }

  /** Records a failed step and returns the delay before the retry, in milliseconds. */
  recordFailure(error: unknown, now: number): number {
    const problem = sqliteProblem(error);
    if (problem === "busy") return this.recordLockWait(now);
    if (problem === "schema changed") return 0;
    if (isLostTableError(error)) {
      this.hasDroppedTables = true;
      return DROPPED_TABLES_RETRY_MS;
    }
    const stack = problem === "other" && error instanceof Error ? error.stack : undefined;
    this.errorProblem.raise(errorMessage(error), { problem, stack });
    return ERROR_RETRY_MS;
  }

  private recordLockWait(now: number): number {
    if (this.lockedSince === undefined) this.locks.waits++;
    this.lockedSince ??= now;
    this.locks.ms += BUSY_RETRY_MS;
    if (now - this.lockedSince >= LOCK_WARNING_MS) {
      this.lockProblem.raise(
        "another process is holding the database lock; replication resumes when the lock is released",
      );
    }
    return BUSY_RETRY_MS;
  }
}
