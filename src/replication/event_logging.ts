/** What happens to a node without being in its way: what install did to tables, and conflicts. It is logged each time. */
import type { Problems } from "../core/problems.ts";
import type { Log } from "../core/runtime_interface.ts";
import type { ConflictKind } from "../sqlite/metadata/conflicts.ts";
import type { Note } from "../sqlite/install/installed_state.ts";

const NOT_REPLICATED = "table is not replicated";
/** Every install says these again, as long as they are so */
const STATES = [NOT_REPLICATED, "two nodes may give the same id"];
/** Nobody wants a table left out for this reason: it is a problem */
const REFUSED = "SQLite refuses to capture it";
/** The log has one line about conflicts in so long, ms */
const CONFLICTS_MS = 60_000;
const CONFLICTS =
  "changes of two nodes met, and neither had seen the other one's: the later one stays, `marmot conflicts` lists what lost";
const SAME_ID =
  "two nodes inserted a row with the same id: one of two records is gone from its table, `marmot conflicts` lists it";

export class InstallNotes {
  private known: ReadonlySet<string> = new Set();
  private found = new Set<string>();
  private refused: { readonly table: string; readonly reason: string }[] = [];

  constructor(private readonly problems: Problems, private readonly log: Log) {}

  take({ level, message, table, reason }: Note): void {
    if (table !== undefined && reason?.startsWith(REFUSED)) return void this.refused.push({ table, reason });
    if (!STATES.some((state) => message.startsWith(state))) {
      return this.problems.happened(level, message, { table, reason });
    }
    const state = [message, table, reason].join("\n");
    if (!this.known.has(state) && !this.found.has(state)) this.log[level](message, { table, reason });
    this.found.add(state);
  }

  /** An install has said all. */
  end(): void {
    [this.known, this.found] = [this.found, new Set()];
    this.problems.tablesAre({ says: NOT_REPLICATED, level: "warn" }, this.refused);
    this.refused = [];
  }
}

export class ConflictLog {
  private after = 0;

  constructor(private readonly log: Log) {}

  /** @param takeMet gives how many there were since its last call, by kind */
  look(now: number, takeMet: () => ReadonlyMap<ConflictKind, number>): void {
    if (now < this.after) return;
    const met = takeMet();
    if (met.size === 0) return;
    this.after = now + CONFLICTS_MS;
    this.log.warn(met.has("insert/insert") ? SAME_ID : CONFLICTS, Object.fromEntries(met));
  }
}
