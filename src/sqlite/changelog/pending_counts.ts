/** Counts pending entries again and again, for the process that deletes them: of a long log only what is new is read. */
import type { Database } from "../../core/database_interface.ts";
import { IS_ENTRY, loggedTables } from "./change_log.ts";
import { transaction } from "../driver/connection.ts";
import { fold, id } from "../driver/quote.ts";
import { schemaVersion } from "../catalog/introspect.ts";
import { logName } from "./triggers.ts";

/** A shorter log is counted anew each time */
const LONG = 1_000;

interface Counted {
  readonly entries: number;
  /** the first and the last of them, and the stamp of that: files go back in time */
  readonly first: bigint;
  readonly last: bigint;
  readonly stamp: bigint;
  /** install may delete entries, or move them to another log */
  readonly version: number;
  /** how many the cluster had got by then, each of which was deleted */
  readonly sent: number;
}

export class PendingCounts {
  private readonly counted = new Map<string, Counted>();

  /** As `countPending`. @param sent by folded name of a table, how many entries this process has deleted */
  read(db: Database, sent: ReadonlyMap<string, number>): { table: string; entries: number }[] {
    // what is counted, and where that ends, is of one moment
    return transaction(db, "DEFERRED", () => {
      const version = schemaVersion(db);
      return loggedTables(db).map((table) => {
        const at = { version, sent: sent.get(fold(table)) ?? 0 };
        return { table, entries: this.count(db, table, at) };
      }).filter(({ entries }) => entries > 0);
    });
  }

  private count(db: Database, table: string, at: Pick<Counted, "version" | "sent">): number {
    const log = id(logName(table));
    const known = this.counted.get(table);
    const before = known && isSame(db, log, known, at) ? known : undefined;
    const [found] = db.prepare(`SELECT count(*) FROM ${log} WHERE seq > ? AND ${IS_ENTRY}`).get(before?.last ?? 0n)!;
    const entries = Number(found) + (before?.entries ?? 0);
    if (entries < LONG) this.counted.delete(table);
    else if (found !== 0n) this.counted.set(table, { ...at, entries, ...endsOf(db, log) });
    return entries;
  }
}

/** Are all entries still there that were counted then? */
function isSame(db: Database, log: string, known: Counted, { version, sent }: Pick<Counted, "version" | "sent">) {
  if (known.version !== version || known.sent !== sent) return false;
  const [first] = db.prepare(`SELECT seq FROM ${log} WHERE ${IS_ENTRY} ORDER BY seq LIMIT 1`).get() ?? [];
  const [stamp] = db.prepare(`SELECT stamp FROM ${log} WHERE seq = ? AND ${IS_ENTRY}`).get(known.last) ?? [];
  return first === known.first && stamp === known.stamp;
}

function endsOf(db: Database, log: string): Pick<Counted, "first" | "last" | "stamp"> {
  const end = (order: string) =>
    db.prepare(`SELECT seq, stamp FROM ${log} WHERE ${IS_ENTRY} ORDER BY seq ${order} LIMIT 1`).get() as [
      bigint,
      bigint,
    ];
  const [[first], [last, stamp]] = [end("ASC"), end("DESC")];
  return { first, last, stamp };
}
