/** Handles errors in a step of the replication loop, such as a lock or a full disk. The step is always retried. */
import { errorMessage } from "../core/errors.ts";
import type { Cause, Problems } from "../core/problems.ts";
import { sqliteProblem } from "../sqlite/driver/connection.ts";
import { namesLostTable } from "../sqlite/install/restore_internal_tables.ts";

/** The retry delay when the database is locked. */
const BUSY_MS = 3;
/** The retry delay after an error that is unlikely to clear immediately, such as a full disk. */
const TROUBLE_MS = 1_000;
/** The retry delay while another process is dropping Marmot's internal tables. */
const LOST_MS = 10;
/** A lock that is held for this long is reported as a problem. */
const LOCK_LIMIT_MS = 10_000;

export class FailedSteps {
  /** True once a step has failed because an internal table was dropped. */
  hasLostTables = false;
  private readonly lock: Cause;
  private readonly trouble: Cause;
  private lockedSince: number | undefined;
  /** The number of waits for another process's lock, and their total retry delay in milliseconds. */
  readonly locks = { waits: 0, ms: 0 };

  constructor(problems: Problems) {
    this.lock = problems.cause({ subject: "node", says: "the database is locked", level: "warn" });
    this.trouble = problems.cause({ subject: "node", says: "replication step failed; retrying" });
  }

  /** Clears the problems after a successful step. */
  over(): void {
    this.lock.over();
    this.trouble.over();
    this.lockedSince = undefined;
  }

  /** Records a failed step and returns the delay before the retry, in milliseconds. */
  met(error: unknown, now: number): number {
    const problem = sqliteProblem(error);
    if (problem === "busy") return this.locked(now);
    if (problem === "schema changed") return 0;
    if (namesLostTable(error)) {
      this.hasLostTables = true;
      return LOST_MS;
    }
    const stack = problem === "other" && error instanceof Error ? error.stack : undefined;
    this.trouble.met(errorMessage(error), { problem, stack });
    return TROUBLE_MS;
  }

  private locked(now: number): number {
    if (this.lockedSince === undefined) this.locks.waits++;
    this.lockedSince ??= now;
    this.locks.ms += BUSY_MS;
    if (now - this.lockedSince >= LOCK_LIMIT_MS) {
      this.lock.met("another process is holding the database lock; replication resumes when the lock is released");
    }
    return BUSY_MS;
  }
}
