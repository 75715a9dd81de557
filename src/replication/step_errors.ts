/** Handles errors in a step of the replication loop: a lock, a full disk or a bug. The step is always retried. */
import { errorMessage, MarmotError } from "../core/errors.ts";
import type { Condition, Problems } from "../core/problems.ts";
import { isStatementRejected, ReplacedError, sqliteProblem } from "../sqlite/driver/connection.ts";
import { isLostTableError } from "../sqlite/install/restore_internal_tables.ts";
import type { Delivery } from "../wire/acceptance.ts";
import type { Subscriber } from "./stream/subscriber.ts";

/** The retry delay when the database is locked. */
const BUSY_RETRY_MS = 3;
/** The retry delay after an error that is unlikely to clear immediately, such as a full disk. */
const ERROR_RETRY_MS = 1_000;
/** The retry delay while another process is dropping Marmot's internal tables. */
const DROPPED_TABLES_RETRY_MS = 10;
/** A lock that is held for this long is reported as a problem. */
const LOCK_WARNING_MS = 10_000;
/** The retry delay for a shard that an internal error has stopped. */
const STOPPED_RETRY_MS = 10_000;
const DAMAGE_ADVICE = "If `PRAGMA integrity_check` confirms the damage, stop Marmot and the application, move the " +
  "file and its -wal file aside, and start Marmot to fetch a copy. Keep both files: only they have the pending changes";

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

  /** True while steps fail for another reason than a lock. */
  get isFailing(): boolean {
    return this.errorProblem.reason !== undefined;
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
    const reason = isInternalError(error) ? describeInternalError(error) : errorMessage(error);
    this.errorProblem.raise(problem === "corrupt" ? `${reason}. ${DAMAGE_ADVICE}` : reason, { problem, stack });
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

/** Stops the shards whose messages cause an internal error, so that the other shards and publishing continue. */
export class ShardFailures {
  /** The time of the next attempt, by stopped shard. */
  private readonly retryAt = new Map<number, number>();

  /**
   * Returns each shard's queue, or an empty one if it must wait. A stopped shard is retried alone, because the error may
   * have come from another shard in the same transaction.
   */
  selectQueues(subscribers: readonly Subscriber[], now: number): (readonly Delivery[])[] {
    const [retried] = [...this.retryAt].find(([, time]) => time <= now) ?? [];
    const isSelected = (shard: number) => retried === undefined ? !this.retryAt.has(shard) : shard === retried;
    return subscribers.map(({ queue }, shard) => isSelected(shard) ? queue : []);
  }

  /**
   * Runs a transaction for the given shards. Returns undefined if it was rolled back because of an internal error.
   * @param apply returns undefined if the transaction must be tried again later
   */
  guard<T>(
    subscribers: readonly Subscriber[],
    shards: readonly number[],
    now: number,
    apply: () => T | undefined,
  ): T | undefined {
    try {
      const result = apply();
      if (result === undefined) return undefined;
      for (const shard of shards) if (this.retryAt.delete(shard)) subscribers[shard]!.applyFailed.clear();
      return result;
    } catch (error) {
      if (!isInternalError(error)) throw error;
      for (const shard of shards) {
        this.retryAt.set(shard, now + STOPPED_RETRY_MS);
        subscribers[shard]!.applyFailed.raise(describeInternalError(error), { problem: "other", stack: error.stack });
      }
      return undefined;
    }
  }
}

/** Returns true for an error that comes from Marmot's own code, and not from SQLite or the operating system. */
function isInternalError(error: unknown): error is Error {
  const isExpected = error instanceof MarmotError || error instanceof ReplacedError || isStatementRejected(error);
  return error instanceof Error && !isExpected && sqliteProblem(error) === "other" && !("syscall" in error);
}

function describeInternalError({ name, message }: Error): string {
  return `internal error (${name}: ${message}). No change is lost, and Marmot keeps retrying. This is a bug: report it ` +
    "with the stack from the log and the output of `marmot diagnose`";
}
