/** What happens to a node without being in its way: what install did to tables, and conflicts. It is logged each time. */
import type { Problems } from "../core/problems.ts";
import type { Log } from "../core/runtime_interface.ts";
import type { ConflictKind } from "../sqlite/metadata/conflicts.ts";
import type { Note } from "../sqlite/install/installed_state.ts";

const NOT_REPLICATED = "table is not replicated";
const IDS_MAY_COLLIDE =
  "two nodes may assign the same ID in these tables, and the row published last would overwrite " +
  "the other; run `marmot ids --autoincrement TABLE` to prevent this";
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

  take({ code, table, reason }: Note): void {
    switch (code) {
      case "captureRejected":
        this.refused.push({ table, reason: reason! });
        return;
      case "notReplicated":
        return this.logIfNew("info", NOT_REPLICATED, table, reason);
      case "idsMayCollide":
        return this.logIfNew("warn", IDS_MAY_COLLIDE, table, reason);
      default:
        return this.problems.recordEvent(code, { table, reason });
    }
  }

  /** Logs a condition unless the current or the previous installation has already reported it. */
  private logIfNew(level: "info" | "warn", message: string, table: string, reason: string | undefined): void {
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
