/** What a start waits for, as a running node does: ending would help nobody. */
import { BrokerUnreachableError, MarmotError } from "../../core/errors.ts";
import type { Clock, Runtime } from "../../core/runtime_interface.ts";
import { type SqliteProblem, sqliteProblem } from "./connection.ts";

/** Pause before it is tried again, ms; a lock is held for less */
const RETRY_MS = 1_000;
const BUSY_RETRY_MS = 100;
/** How often a wait is said, ms */
const SAY_WAITING_MS = 10_000;

/** The pause between two batches of DDL. SQLite's busy handler sleeps for up to 100 ms between attempts to get the lock. */
export const BATCH_PAUSE_MS = 120;

const PASSING: Partial<Record<SqliteProblem, string>> = {
  busy: "another process holds the database's lock",
  full: "the disk is full",
  "input/output": "the disk gave an error",
};

/** Runs `action` once nothing is in the way that passes: another connection's lock, or a full disk. */
export async function oncePossible<T>(
  action: () => T,
  dbPath: string,
  { clock, log }: Pick<Runtime, "clock" | "log">,
  signal: AbortSignal,
): Promise<T> {
  for (let saidAt = -Infinity;;) {
    try {
      return action();
    } catch (error) {
      const problem = sqliteProblem(error instanceof MarmotError ? error.cause : error);
      const reason = PASSING[problem];
      if (reason === undefined) throw error;
      if (clock.now() - saidAt >= SAY_WAITING_MS) {
        log.warn(`${reason}: waiting`, { db: dbPath });
        saidAt = clock.now();
      }
      await clock.sleep(problem === "busy" ? BUSY_RETRY_MS : RETRY_MS, signal);
    }
  }
}

/** Asks again for as long as the broker is away. @param forMs it gives up after that */
export async function onceReached<T>(
  ask: () => Promise<T>,
  clock: Clock,
  signal: AbortSignal,
  forMs: number = Infinity,
): Promise<T> {
  for (const end = clock.now() + forMs;;) {
    try {
      return await ask();
    } catch (error) {
      if (!(error instanceof BrokerUnreachableError) || clock.now() >= end) throw error;
      await clock.sleep(RETRY_MS, signal);
    }
  }
}
