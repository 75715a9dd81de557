/**
 * Supplies the values that triggers read in place of dropped columns.
 *
 * SQLite does not drop a column that a trigger needs. A trigger therefore reads `NEW.b` in a subquery of a statement
 * that selects from a fallback row aliased `new`. While the column exists, the subquery resolves to the trigger's row.
 * After it is dropped, SQLite searches the enclosing scope and finds the fallback value.
 *
 * All triggers share one stored fallback row, so that a new connection parses its columns only once. It cannot be a
 * view, because some applications drop all views for the duration of a migration.
 */
import type { Database } from "../../core/database_interface.ts";
import { PREFIX, type Table } from "../catalog/introspect.ts";
import { listStoredColumns } from "../catalog/keyless_tables.ts";
import { fold, id } from "../driver/quote.ts";

/** The SQL literal that is logged for a dropped column. NULL or text could be mistaken for an application value. */
export const DROPPED_COLUMN_MARKER = "x'afadb9e1064db269023f604c98e6278d'";

const FALLBACK_TABLE = `${PREFIX}fallback`;
/** SQLite parses a table's columns in quadratic time. The triggers of further tables spell out their fallback row. */
const MAX_SHARED_COLUMNS = 1_000;
/** Without the row, triggers would log nothing, and with a second one, everything twice. */
const IGNORED_WRITES = ["INSERT", "DELETE"];

export interface ColumnFallback {
  /** A table's columns, including generated ones, that its triggers must not prevent from being dropped. */
  readonly droppable: ReadonlySet<string>;
  /** The case-folded columns of the shared fallback row. */
  readonly shared: ReadonlySet<string>;
}

/** Returns a FROM term with one row, which has DROPPED_COLUMN_MARKER in at least these columns. */
export function fallbackRowSql({ shared }: ColumnFallback, columns: readonly string[]): string {
  const isShared = columns.every((column) => shared.has(fold(column)));
  return isShared ? FALLBACK_TABLE : constantRowSql(columns, DROPPED_COLUMN_MARKER);
}

/** Returns a FROM clause with the fallbacks for the key of OLD and NEW, or "" if no key column can be dropped. */
export function keyFallbackSql(table: Table, fallback: ColumnFallback): string {
  const key = table.key.filter((column) => fallback.droppable.has(column));
  const row = fallbackRowSql(fallback, key);
  return key.length === 0 ? "" : ` FROM ${row} old, ${row} new`;
}

/** Returns a subquery with one row, which has `value` in exactly these columns. */
export function constantRowSql(columns: readonly string[], value: string): string {
  return `(SELECT ${columns.map((column) => `${value} ${id(column)}`).join()})`;
}

/**
 * Creates, widens or repairs the shared fallback row, and returns its case-folded columns. It never loses a column,
 * because outdated triggers may still use it.
 */
export function installFallbackRow(db: Database, tables: Iterable<Table>): ReadonlySet<string> {
  const existing = db.prepare("SELECT name FROM pragma_table_info(?, 'main')").all(FALLBACK_TABLE);
  const columns = new Set(existing.map(([name]) => String(name)));
  for (const table of tables) {
    const missing = [...listStoredColumns(table), ...table.generated].map(fold).filter((name) => !columns.has(name));
    if (columns.size + missing.length <= MAX_SHARED_COLUMNS) missing.forEach((name) => columns.add(name));
  }
  if (columns.size === 0 || (columns.size === existing.length && isFallbackRowIntact(db))) return columns;
  db.exec(`DROP TABLE IF EXISTS main.${FALLBACK_TABLE}`);
  db.exec(`CREATE TABLE main.${FALLBACK_TABLE}(${[...columns].map(id).join()})`);
  db.exec(`INSERT INTO main.${FALLBACK_TABLE} VALUES (${[...columns].map(() => DROPPED_COLUMN_MARKER).join()})`);
  for (const event of IGNORED_WRITES) {
    const name = `${FALLBACK_TABLE}_${fold(event)}_guard`;
    // The empty table accepts its row, because a dump may be loaded after its triggers.
    const body = `SELECT RAISE(IGNORE) FROM ${FALLBACK_TABLE}`;
    db.exec(`CREATE TRIGGER main.${name} BEFORE ${event} ON ${FALLBACK_TABLE} BEGIN ${body}; END`);
  }
  return columns;
}

/** Returns true if triggers may have logged nothing. Without the whole table, the application's writes fail instead. */
export function isFallbackTableEmpty(db: Database): boolean {
  const exists = db.prepare("SELECT 1 FROM main.sqlite_schema WHERE name = ?").get(FALLBACK_TABLE) !== undefined;
  return exists && db.prepare(`SELECT 1 FROM main.${FALLBACK_TABLE}`).get() === undefined;
}

function isFallbackRowIntact(db: Database): boolean {
  const guards = "SELECT count(*) FROM main.sqlite_schema WHERE type = 'trigger' AND tbl_name = ?";
  const sql = `SELECT count(*) = 1 AND (${guards}) >= ${IGNORED_WRITES.length} FROM main.${FALLBACK_TABLE}`;
  return db.prepare(sql).get(FALLBACK_TABLE)![0] === 1n;
}
