/**
 * The tables in which frameworks keep which migrations have run. They say what the schema is, so their rows go with it, in one
 * transaction: a framework that finds only one of the two runs a migration twice, or never.
 */
import type { Database } from "../../core/database_interface.ts";
import { isLedger } from "../../core/table_filter.ts";
import { fold, id } from "../driver/quote.ts";

/** Of a framework that runs: a row that says so on one node means nothing to others. */
const LOCK = /lock$/i;
/** Nobody has so many migrations: it is no ledger then */
const MOST_ROWS = 10_000;
/** Columns that say when, how or in which order a migration ran here, and not which one it is */
const CIRCUMSTANCES =
  /^(id|uuid|guid|batch|applied|success|logs)$|_(at|on|by)$|time|date|stamp|executed|duration|steps|rank|order|is_applied/i;

/** Rows as SQL literals */
export interface Ledger {
  readonly columns: readonly string[];
  readonly rows: readonly (readonly string[])[];
}

/** By folded name of the table */
export type Ledgers = Readonly<Record<string, Ledger>>;

export interface LedgerChange {
  readonly table: string;
  readonly columns: readonly string[];
  readonly added: readonly (readonly string[])[];
  readonly removed: readonly (readonly string[])[];
}

/** @param isCaptured tables that somebody replicates as any other */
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

/** The columns by which a migration is the same on two nodes. */
function telling(columns: readonly string[]): readonly number[] {
  const places = columns.map((_, place) => place);
  const telling = places.filter((place) => !CIRCUMSTANCES.test(columns[place]!));
  return telling.length > 0 ? telling : places;
}

function rowsByMigration(ledger: Ledger | undefined): Map<string, readonly string[]> {
  if (ledger === undefined) return new Map();
  const places = telling(ledger.columns);
  return new Map(ledger.rows.map((row) => [JSON.stringify(places.map((place) => row[place])), row]));
}

/** What others have added and removed since `base`, and is not so here yet. */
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

/** By table, in an order that does not depend on when they ran. */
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
    // another migration may have its number here
    if (insert(all) === 0 && key !== undefined) insert(all.filter((place) => columns[place] !== key));
  }
}
