/** Retries database operations that fail with a transient error. */
import { MarmotError } from "../../core/errors.ts";
import { retry, type RetryPolicy } from "../../core/retry.ts";
import type { Runtime } from "../../core/runtime_interface.ts";
import { type SqliteProblem, sqliteProblem } from "./connection.ts";

const RETRY_MS = 1_000;
/** Shorter than `RETRY_MS` because locks are usually held briefly. */
const BUSY_RETRY_MS = 100;
const WARNING_INTERVAL_MS = 10_000;

/** The pause between two batches of DDL. SQLite's busy handler sleeps for up to 100 ms between attempts to get the lock. */
export const BATCH_PAUSE_MS = 120;

const TRANSIENT_PROBLEMS: Partial<Record<SqliteProblem, string>> = {
  busy: "database is locked by another process",
  full: "disk is full",
  "input/output": "disk I/O error",
};

/** Retries `action` for as long as the database is locked, the disk is full or I/O fails. */
export function retryDatabase<T>(
  action: () => T,
  dbPath: string,
  { clock, log }: Pick<Runtime, "clock" | "log">,
  signal: AbortSignal,
): Promise<T> {
  let warnedAt = -Infinity;
  const policy: RetryPolicy = (error) => {
    const problem = sqliteProblem(error instanceof MarmotError ? error.cause : error);
    const reason = TRANSIENT_PROBLEMS[problem];
    if (reason === undefined) return undefined;
    if (clock.now() - warnedAt >= WARNING_INTERVAL_MS) {
      log.warn(`${reason}; retrying`, { db: dbPath });
      warnedAt = clock.now();
    }
    return problem === "busy" ? BUSY_RETRY_MS : RETRY_MS;
  };
  return retry(action, policy, clock, signal);
}
