/** When tables whose changes wait are tried again: the schema may fit now, or a row may have been mended. */
import type { Applier } from "./applier.ts";
import { nextTransaction, paceFor } from "./throttle.ts";
import { NO_TABLE } from "./table_mapping.ts";
import type { Problems } from "../../core/problems.ts";
import type { Clock } from "../../core/runtime_interface.ts";

/** They are tried again without a change of the schema, ms */
const RETRY_MS = 30_000;
/** … and so long after changes came to those that wait, ms */
const GROWN_RETRY_MS = 1_000;

const PARKED = { says: "table is parked: its changes wait", level: "warn" } as const;
const MAKE_IT =
  `${NO_TABLE}: run the migration here, too (\`marmot schema --db-path FILE replicated\` lets later ones travel)`;

export class ParkedTables {
  private isWanted = true;
  private after = 0;
  private nextAfter = 0;

  /** @param travels whether a table that one node makes comes to all */
  constructor(
    private readonly problems: Problems,
    private readonly clock: Clock,
    private readonly travels: () => boolean,
  ) {}

  /** The schema is another. */
  tryAll(): void {
    this.isWanted = true;
  }

  /**
   * @param isWriting does the application write? It gets the lock as often as when changes of that age are applied
   * @returns how long there is nothing to do, ms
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
