/** What to do about a step of the loop that SQLite refused: a lock, a full disk. It is tried again, never an end. */
import { errorMessage } from "../core/errors.ts";
import type { Cause, Problems } from "../core/problems.ts";
import { sqliteProblem } from "../sqlite/driver/connection.ts";
import { namesLostTable } from "../sqlite/install/restore_internal_tables.ts";

/** Pause after a step that met a lock, ms */
const BUSY_MS = 3;
/** Pause after a step that met trouble which does not pass at once (a full disk), ms */
const TROUBLE_MS = 1_000;
/** While somebody drops Marmot's tables, this is looked at so often, ms */
const LOST_MS = 10;
/** A lock that is held this long is a problem, ms */
const LOCK_LIMIT_MS = 10_000;

export class FailedSteps {
  /** somebody has dropped tables of Marmot */
  hasLostTables = false;
  private readonly lock: Cause;
  private readonly trouble: Cause;
  private lockedSince: number | undefined;
  /** how often another process's lock was in the way, and for how long it was waited, ms */
  readonly locks = { waits: 0, ms: 0 };

  constructor(problems: Problems) {
    this.lock = problems.cause({ subject: "node", says: "the database is locked", level: "warn" });
    this.trouble = problems.cause({ subject: "node", says: "cannot go on for now" });
  }

  /** A step went well. */
  over(): void {
    this.lock.over();
    this.trouble.over();
    this.lockedSince = undefined;
  }

  /** @returns the pause before the next try, ms */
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
      this.lock.met("another process holds the database's lock: what needs it waits until it lets go");
    }
    return BUSY_MS;
  }
}
