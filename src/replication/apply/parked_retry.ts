/**
 * Decides when to retry parked tables, and reports them as problems. A retry can succeed after a schema change, or
 * after the row that blocked the table was corrected.
 */
import type { Applier } from "./applier.ts";
import { nextTransaction, paceFor } from "./throttle.ts";
import { NO_TABLE } from "./table_mapping.ts";
import type { Problems } from "../../core/problems.ts";
import type { Clock } from "../../core/runtime_interface.ts";

/** The interval between retries when the schema has not changed. */
const RETRY_MS = 30_000;
/** The maximum delay before a retry after more changes were parked. */
const GROWN_RETRY_MS = 1_000;

const PARKED = { says: "table is parked; its changes cannot be applied yet", level: "warn" } as const;
const MAKE_IT = `${NO_TABLE}; run the migration on this node too ` +
  "(to replicate future schema changes, run `marmot schema --db-path FILE replicated`)";

export class ParkedTables {
  private isWanted = true;
  private after = 0;
  private nextAfter = 0;

  constructor(
    private readonly problems: Problems,
    private readonly clock: Clock,
    private readonly travels: () => boolean,
  ) {}

  /** Requests an immediate retry of all tables after a schema change. */
  tryAll(): void {
    this.isWanted = true;
  }

  /**
   * Updates the reported problems and runs at most one transaction of parked changes.
   * @param isWriting true if the application is writing, in which case the limits for the longest lag apply
   * @returns the time until the next call is due, in milliseconds
   */
  step(applier: Applier, now: number, isWriting: boolean): number {
    const { waiting } = applier;
    const isLocal = !this.travels();
    const tables = waiting.all.map(({ table, reason }) => {
      const code = waiting.codeOf(table);
      return { table, code, reason: isLocal && code === "missing_table" ? MAKE_IT : reason };
    });
    this.problems.tablesAre(PARKED, tables);
    if (waiting.isEmpty) return Infinity;
    if (waiting.hasGrown) this.after = Math.min(this.after, now + GROWN_RETRY_MS);
    if (now >= this.after) {
      this.after = now + RETRY_MS;
      waiting.retry();
      this.isWanted = true;
    }
    if (!this.isWanted) return Infinity;
    if (now < this.nextAfter) return this.nextAfter - now;
    const pace = paceFor(isWriting, Infinity);
    this.isWanted = applier.applyParked(pace);
    this.nextAfter = nextTransaction(pace, now, this.clock.now());
    return this.isWanted ? 0 : Infinity;
  }
}
