/**
 * Reads, compares and updates the migration history tables of application frameworks. Their rows describe the schema,
 * so they are replicated in the same transaction as the schema change. Otherwise a framework could run a migration
 * twice or skip it.
 */
import type { Database } from "../../core/database_interface.ts";
import {
  hasLegacyName,
  isKeylessMigrationHistoryTable,
  isMigrationHistoryTable,
  recordsMigrations,
} from "../../core/table_filter.ts";
import { readKeylessMode } from "../catalog/keyless_tables.ts";
import { fold, id } from "../driver/quote.ts";
import { usesLegacyNames } from "../catalog/name_rules.ts";
import { PREFIX } from "../catalog/introspect.ts";
import { readMigrationVersion } from "./ignored_version.ts";

/** Matches migration lock tables. A lock that a framework holds on one node is meaningless on other nodes. */
const LOCK_TABLE_PATTERN = /lock$/i;
/** The maximum number of rows read from a history table. No real application has this many migrations. */
const MAX_HISTORY_ROWS = 10_000;
/** Matches columns that record when, how or in which order a migration ran, and so do not identify it. */
const RUN_DETAIL_COLUMN_PATTERN =
  /^(id|uuid|guid|batch|applied(on)?|success|logs)$|_(at|on|by)$|time|date|stamp|executed|duration|steps|rank|order|is_applied/i;

/** The contents of a migration history table. Values are SQL literals. */
export interface MigrationHistory {
  readonly columns: readonly string[];
  readonly rows: readonly (readonly string[])[];
}

/** Migration histories by case-folded table name. */
export type MigrationHistories = Readonly<Record<string, MigrationHistory>>;

/** The rows to insert into and delete from one history table. */
export interface MigrationHistoryChange {
  readonly table: string;
  readonly columns: readonly string[];
  readonly added: readonly (readonly string[])[];
  readonly removed: readonly (readonly string[])[];
}

/**
 * Reads the migration history tables among `tables`.
 * @param isCaptured Returns true for tables that are replicated as ordinary tables. These are skipped.
 */
export function readMigrationHistories(
  db: Database,
  tables: readonly string[],
  isCaptured: (table: string) => boolean,
): MigrationHistories {
  const historyTables = tables.filter((name) =>
    isSharedHistory(db, name) && !LOCK_TABLE_PATTERN.test(name) && !isCaptured(name)
  );
  return Object.fromEntries(historyTables.map((name) => {
    const info = db.prepare("SELECT name FROM pragma_table_info(?, 'main')").all(name);
    const columns = info.map(([column]) => String(column));
    const values = columns.map((column) => `quote(${id(column)})`).join(", ");
    const rows = db.prepare(`SELECT ${values} FROM main.${id(name)} ORDER BY 1 LIMIT ${MAX_HISTORY_ROWS}`).all();
    return [fold(name), { columns, rows: rows.map((row) => row.map(String)) }];
  }));
}

/** Returns the folded names of the application's tables. Reading a virtual table may need the application's module. */
export function listStoredTables(db: Database): string[] {
  return db.prepare("SELECT name FROM main.sqlite_schema WHERE type = 'table' AND rootpage > 0").all()
    .map(([name]) => fold(String(name))).filter((name) => !name.startsWith(PREFIX) && !name.startsWith("sqlite_"));
}

/**
 * Returns true if the application records its migrations, and therefore skips those that another node has run. Unlike
 * the rules that exclude a table, this accepts a prefix, as in `directus_migrations`.
 */
export function hasMigrationTool(db: Database): boolean {
  const isPrefixedHistory = (table: string) => {
    const words = table.split("_");
    const names = words.map((_, index) => words.slice(index + 1).join("_")).filter(isMigrationHistoryTable);
    const readColumns = () => db.prepare("SELECT name FROM pragma_table_info(?, 'main')").all(table).map(String);
    return names.some((name) => recordsMigrations(name, { columns: readColumns() }));
  };
  return readMigrationVersion(db) !== 0 ||
    listStoredTables(db).some((table) => holdsMigrationHistory(db, table) || isPrefixedHistory(table));
}

/** A cheap test for a migration since `known` was read. Frameworks either add a row or update the only one. */
export function mayHaveMigrated(db: Database, known: MigrationHistories): boolean {
  return Object.entries(known).some(([table, { rows }]) =>
    rows.length === 1 || Number(db.prepare(`SELECT count(*) FROM main.${id(table)}`).get()![0]) !== rows.length
  );
}

/** Returns true if a table records migrations. Backups keep such a table with the schema, even if it is excluded. */
export function holdsMigrationHistory(db: Database, table: string): boolean {
  if (!hasLegacyName(table)) return recordsMigrations(table);
  // Virtual tables have no root page. Reading their columns may need a module that only the application has.
  const info = db.prepare(
    `SELECT c.name, c.pk FROM main.sqlite_schema AS t, pragma_table_info(t.name, 'main') AS c
    WHERE t.name = ? COLLATE NOCASE AND t.rootpage > 0`,
  ).all(table);
  const identity = info.some(([, position]) => Number(position) > 0) ? "primary key" : "whole row";
  return info.length > 0 &&
    recordsMigrations(table, { columns: info.map(([name]) => String(name)), identity }, usesLegacyNames(db));
}

/** A history table without a key is shared only in a cluster that replicates keyless tables. */
function isSharedHistory(db: Database, table: string): boolean {
  return holdsMigrationHistory(db, table) &&
    (!isKeylessMigrationHistoryTable(table) || readKeylessMode(db) === "content");
}

/** Returns the indexes of the columns that identify a migration across nodes. */
function findIdentifyingColumns(columns: readonly string[]): readonly number[] {
  const indexes = columns.map((_, index) => index);
  const identifying = indexes.filter((index) => !RUN_DETAIL_COLUMN_PATTERN.test(columns[index]!));
  return identifying.length > 0 ? identifying : indexes;
}

function rowsByMigration(history: MigrationHistory | undefined): Map<string, readonly string[]> {
  if (history === undefined) return new Map();
  const indexes = findIdentifyingColumns(history.columns);
  return new Map(history.rows.map((row) => [JSON.stringify(indexes.map((index) => row[index])), row]));
}

/** Returns the rows that `remote` has added or removed since `base`, except for changes that `local` already has. */
export function diffMigrationHistories(
  base: MigrationHistories,
  remote: MigrationHistories,
  local: MigrationHistories,
): MigrationHistoryChange[] {
  return Object.entries(remote).map(([table, history]) => {
    const [baseRows, remoteRows, localRows] = [base[table], history, local[table]].map(rowsByMigration) as [
      Map<string, readonly string[]>,
      Map<string, readonly string[]>,
      Map<string, readonly string[]>,
    ];
    const added = [...remoteRows].filter(([name]) => !baseRows.has(name) && !localRows.has(name)).map(([, row]) => row);
    const removed = [...baseRows].filter(([name]) => !remoteRows.has(name) && localRows.has(name)).map(([name]) =>
      localRows.get(name)!
    );
    return { table, columns: history.columns, added, removed };
  }).filter(({ added, removed }) => added.length + removed.length > 0);
}

/** Lists each table's migrations in an order that does not depend on when they ran. */
export function listMigrations(histories: MigrationHistories): readonly (readonly string[])[] {
  return Object.keys(histories).sort().map((table) => [table, ...[...rowsByMigration(histories[table]).keys()].sort()]);
}

export function haveSameMigrations(left: MigrationHistories, right: MigrationHistories): boolean {
  return hasAllMigrations(left, right) && hasAllMigrations(right, left);
}

export function hasAllMigrations(histories: MigrationHistories, wanted: MigrationHistories): boolean {
  return Object.keys(wanted).every((table) => {
    const present = rowsByMigration(histories[table]);
    return rowsByMigration(wanted[table]).keys().every((name) => present.has(name));
  });
}

export function applyMigrationHistoryChange(
  db: Database,
  { table, columns, added, removed }: MigrationHistoryChange,
): void {
  const indexes = findIdentifyingColumns(columns);
  for (const row of removed) {
    const same = indexes.map((index) => `${id(columns[index]!)} IS ${row[index]}`).join(" AND ");
    db.exec(`DELETE FROM main.${id(table)} WHERE ${same}`);
  }
  const key = db.prepare(
    "SELECT name FROM pragma_table_info(?, 'main') WHERE pk = 1 AND type = 'INTEGER' COLLATE NOCASE",
  )
    .get(table)?.[0];
  for (const row of added) {
    const insert = (kept: readonly number[]) => {
      const names = kept.map((index) => id(columns[index]!)).join(", ");
      const values = kept.map((index) => row[index]).join(", ");
      return db.prepare(`INSERT OR IGNORE INTO main.${id(table)}(${names}) VALUES (${values})`).run();
    };
    const all = columns.map((_, index) => index);
    // A different migration may have the same ID on this node. In that case SQLite assigns a new one.
    if (insert(all) === 0 && key !== undefined) insert(all.filter((index) => columns[index] !== key));
  }
}
