/** Logs events that do not stop replication: the effects of schema installation on tables, and conflicts. */
import type { Problems } from "../core/problems.ts";
import type { Log } from "../core/runtime_interface.ts";
import type { ConflictKind } from "../sqlite/metadata/conflicts.ts";
import type { Note } from "../sqlite/install/installed_state.ts";

const NOT_REPLICATED = "table is not replicated";
const IDS_MAY_COLLIDE =
  "two nodes may assign the same ID in these tables, and the row published last would overwrite " +
  "the other; run `marmot ids --autoincrement TABLE` to prevent this";
/** The minimum interval between log messages about conflicts. */
const CONFLICTS_MS = 60_000;
const CONFLICTS =
  "conflicting changes from two nodes; the change published last was kept, and `marmot conflicts` lists the other";
const SAME_ID = "two nodes inserted rows with the same ID; one row was overwritten, and `marmot conflicts` lists it";

/** Turns the notes of each schema installation into log messages, events and problems. */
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

  /** Ends an installation and updates the problems for tables that could not be captured. */
  end(): void {
    [this.known, this.found] = [this.found, new Set()];
    this.problems.tablesAre({ says: NOT_REPLICATED, level: "warn" }, this.refused);
    this.refused = [];
  }
}

/** Logs a periodic summary of conflicts. */
export class ConflictLog {
  private after = 0;

  constructor(private readonly log: Log) {}

  /**
   * Logs the conflict counts if there are any and the interval has passed.
   * @param takeCounts returns the number of conflicts by kind since its previous call
   */
  look(now: number, takeMet: () => ReadonlyMap<ConflictKind, number>): void {
    if (now < this.after) return;
    const met = takeMet();
    if (met.size === 0) return;
    this.after = now + CONFLICTS_MS;
    this.log.warn(met.has("insert/insert") ? SAME_ID : CONFLICTS, Object.fromEntries(met));
  }
}
