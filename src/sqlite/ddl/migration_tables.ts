/**
 * Reads, compares and updates the migration history tables of application frameworks. Their rows describe the schema,
 * so they are replicated in the same transaction as the schema change. Otherwise a framework could run a migration
 * twice or skip it.
 */
import type { Database } from "../../core/database_interface.ts";
import { isLedger } from "../../core/table_filter.ts";
import { fold, id } from "../driver/quote.ts";

/** Matches migration lock tables. A lock that a framework holds on one node is meaningless on other nodes. */
const LOCK = /lock$/i;
/** The maximum number of rows read from a history table. No real application has this many migrations. */
const MOST_ROWS = 10_000;
/** Matches columns that record when, how or in which order a migration ran, and so do not identify it. */
const CIRCUMSTANCES =
  /^(id|uuid|guid|batch|applied|success|logs)$|_(at|on|by)$|time|date|stamp|executed|duration|steps|rank|order|is_applied/i;

/** The contents of a migration history table. Values are SQL literals. */
export interface Ledger {
  readonly columns: readonly string[];
  readonly rows: readonly (readonly string[])[];
}

/** Migration histories by case-folded table name. */
export type Ledgers = Readonly<Record<string, Ledger>>;

/** The rows to insert into and delete from one history table. */
export interface LedgerChange {
  readonly table: string;
  readonly columns: readonly string[];
  readonly added: readonly (readonly string[])[];
  readonly removed: readonly (readonly string[])[];
}

/**
 * Reads the migration history tables among `tables`.
 * @param isCaptured Returns true for tables that are replicated as ordinary tables. These are skipped.
 */
export function readLedgers(db: Database, tables: readonly string[], isCaptured: (table: string) => boolean): Ledgers {
  const ledgers = tables.filter((name) => isLedger(name) && !LOCK.test(name) && !isCaptured(name));
  return Object.fromEntries(ledgers.map((name) => {
    const info = db.prepare("SELECT name FROM pragma_table_info(?, 'main')").all(name);
    const columns = info.map(([column]) => String(column));
    const values = columns.map((column) => `quote(${id(column)})`).join(", ");
    const rows = db.prepare(`SELECT ${values} FROM main.${id(name)} ORDER BY 1 LIMIT ${MOST_ROWS}`).all();
    return [fold(name), { columns, rows: rows.map((row) => row.map(String)) }];
  }));
}

/** Returns the indexes of the columns that identify a migration across nodes. */
function telling(columns: readonly string[]): readonly number[] {
  const places = columns.map((_, place) => place);
  const identifying = places.filter((place) => !CIRCUMSTANCES.test(columns[place]!));
  return identifying.length > 0 ? identifying : places;
}

function rowsByMigration(ledger: Ledger | undefined): Map<string, readonly string[]> {
  if (ledger === undefined) return new Map();
  const places = telling(ledger.columns);
  return new Map(ledger.rows.map((row) => [JSON.stringify(places.map((place) => row[place])), row]));
}

/** Returns the rows that `remote` has added or removed since `base`, except for changes that `local` already has. */
export function ledgerChanges(base: Ledgers, theirs: Ledgers, here: Ledgers): LedgerChange[] {
  return Object.entries(theirs).map(([table, ledger]) => {
    const [before, there, mine] = [base[table], ledger, here[table]].map(rowsByMigration) as [
      Map<string, readonly string[]>,
      Map<string, readonly string[]>,
      Map<string, readonly string[]>,
    ];
    const added = [...there].filter(([name]) => !before.has(name) && !mine.has(name)).map(([, row]) => row);
    const removed = [...before].filter(([name]) => !there.has(name) && mine.has(name)).map(([name]) => mine.get(name)!);
    return { table, columns: ledger.columns, added, removed };
  }).filter(({ added, removed }) => added.length + removed.length > 0);
}

/** Lists each table's migrations in an order that does not depend on when they ran. */
export function namesOfMigrations(ledgers: Ledgers): readonly (readonly string[])[] {
  return Object.keys(ledgers).sort().map((table) => [table, ...[...rowsByMigration(ledgers[table]).keys()].sort()]);
}

export function sameLedgers(some: Ledgers, others: Ledgers): boolean {
  return [...new Set([...Object.keys(some), ...Object.keys(others)])].every((table) => {
    const [a, b] = [rowsByMigration(some[table]), rowsByMigration(others[table])];
    return a.size === b.size && a.keys().every((name) => b.has(name));
  });
}

export function changeLedger(db: Database, { table, columns, added, removed }: LedgerChange): void {
  const places = telling(columns);
  for (const row of removed) {
    const same = places.map((place) => `${id(columns[place]!)} IS ${row[place]}`).join(" AND ");
    db.exec(`DELETE FROM main.${id(table)} WHERE ${same}`);
  }
  const key = db.prepare(
    "SELECT name FROM pragma_table_info(?, 'main') WHERE pk = 1 AND type = 'INTEGER' COLLATE NOCASE",
  )
    .get(table)?.[0];
  for (const row of added) {
    const insert = (kept: readonly number[]) => {
      const names = kept.map((place) => id(columns[place]!)).join(", ");
      const values = kept.map((place) => row[place]).join(", ");
      return db.prepare(`INSERT OR IGNORE INTO main.${id(table)}(${names}) VALUES (${values})`).run();
    };
    const all = columns.map((_, place) => place);
    // A different migration may have the same ID on this node. In that case SQLite assigns a new one.
    if (insert(all) === 0 && key !== undefined) insert(all.filter((place) => columns[place] !== key));
  }
}
