/**
 * Counts pending entries incrementally, so that repeated counts of a long change log read only its new entries. Only
 * the process that deletes acknowledged entries can use this cache.
 */
import type { Database, Statement } from "../../core/database_interface.ts";
import { getOrCreate } from "../../core/maps.ts";
import { listLoggedTables } from "./change_log.ts";
import { transaction } from "../driver/connection.ts";
import { fold, id } from "../driver/quote.ts";
import { schemaVersion } from "../catalog/introspect.ts";
import { IS_ENTRY, logName } from "./triggers.ts";

/** A log with fewer entries is recounted in full every time. */
const MIN_CACHED_ENTRIES = 1_000;

interface CachedCount {
  readonly entries: number;
  /**
   * The first and last counted entry, and the stamp of the last. The stamp detects a file restored from an older copy.
   */
  readonly first: bigint;
  readonly last: bigint;
  readonly stamp: bigint;
  /** The schema version. After a schema change, `install` may delete entries or move them to another log. */
  readonly version: number;
  /** The number of entries that had been acknowledged and deleted at the time of the count. */
  readonly sent: number;
}

export class PendingCounts {
  private readonly cache = new Map<string, CachedCount>();
  /** The statements that count, by connection and table. Compiling one takes longer than counting a short log. */
  private readonly statements = new WeakMap<Database, Map<string, Statement>>();

  /**
   * Returns the same result as `countPending`.
   * @param sent The number of entries that this process has deleted, by case-folded table name.
   */
  read(db: Database, sent: ReadonlyMap<string, number>): { table: string; entries: number }[] {
    // The counts and the log boundaries must come from the same snapshot.
    return transaction(db, "DEFERRED", () => {
      const version = schemaVersion(db);
      return listLoggedTables(db).map((table) => {
        const state = { version, sent: sent.get(fold(table)) ?? 0 };
        return { table, entries: this.count(db, table, state) };
      }).filter(({ entries }) => entries > 0);
    });
  }

  private count(db: Database, table: string, state: Pick<CachedCount, "version" | "sent">): number {
    const log = id(logName(table));
    const cached = this.cache.get(table);
    const validCached = cached && isCacheValid(db, log, cached, state) ? cached : undefined;
    const prepare = () => db.prepare(`SELECT count(*) FROM ${log} WHERE seq > ? AND ${IS_ENTRY}`);
    const statement = getOrCreate(getOrCreate(this.statements, db, () => new Map()), table, prepare);
    const [found] = statement.get(validCached?.last ?? 0n)!;
    const entries = Number(found) + (validCached?.entries ?? 0);
    if (entries < MIN_CACHED_ENTRIES) this.cache.delete(table);
    else if (found !== 0n) this.cache.set(table, { ...state, entries, ...readBoundaries(db, log) });
    return entries;
  }
}

/** Returns true if all entries of the cached count still exist. */
function isCacheValid(
  db: Database,
  log: string,
  cached: CachedCount,
  { version, sent }: Pick<CachedCount, "version" | "sent">,
) {
  if (cached.version !== version || cached.sent !== sent) return false;
  const [first] = db.prepare(`SELECT seq FROM ${log} WHERE ${IS_ENTRY} ORDER BY seq LIMIT 1`).get() ?? [];
  const [stamp] = db.prepare(`SELECT stamp FROM ${log} WHERE seq = ? AND ${IS_ENTRY}`).get(cached.last) ?? [];
  return first === cached.first && stamp === cached.stamp;
}

function readBoundaries(db: Database, log: string): Pick<CachedCount, "first" | "last" | "stamp"> {
  const end = (order: string) =>
    db.prepare(`SELECT seq, stamp FROM ${log} WHERE ${IS_ENTRY} ORDER BY seq ${order} LIMIT 1`).get() as [
      bigint,
      bigint,
    ];
  const [[first], [last, stamp]] = [end("ASC"), end("DESC")];
  return { first, last, stamp };
}
