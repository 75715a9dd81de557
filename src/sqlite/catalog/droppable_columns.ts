/**
 * Determines which columns an application could drop. The capture triggers need extra SQL for these columns; see
 * changelog/triggers.ts.
 */
import { getOrCreate } from "../../core/maps.ts";
import { openDatabase, unlessRejected } from "../driver/connection.ts";
import { splitFirstList, stripComments } from "./sql_scanner.ts";
import { fold, id, unquote } from "../driver/quote.ts";
import { PREFIX, type Table } from "./introspect.ts";
import { hasDerivedKey, listStoredColumns } from "./keyless_tables.ts";

/** Matches the clauses of a table definition that can refer to other columns. */
const COLUMN_REFERENCE_PATTERN = /\b(check|as|unique|foreign)\b/;
const LEADING_NAME_PATTERN = /^(?:"(?:[^"]|"")*"|`(?:[^`]|``)*`|\[[^\]]*\]|[^\s"`[(]*)/;
/** Results by CREATE TABLE statement. They are cached because they are needed after every schema change. */
const cache = new Map<string, ReadonlySet<string>>();

/**
 * Returns all columns except those that the table's own constraints and generated columns need. Indexes and triggers
 * are ignored, because the application can drop them first.
 */
export function findDroppableColumns(table: Table): ReadonlySet<string> {
  return getOrCreate(cache, table.sql, () => computeDroppableColumns(table));
}

function computeDroppableColumns(table: Table): ReadonlySet<string> {
  const required = new Set([...hasDerivedKey(table) ? [] : table.key, ...table.uniqueConstraintColumns].map(fold));
  const columns = [...listStoredColumns(table), ...table.generated].filter((column) => !required.has(fold(column)));
  const definitions = splitDefinitions(table.sql);
  const isNeeded = columns.some((column) => mayBeReferenced(definitions, column));
  return new Set(isNeeded ? tryDroppingColumns(table, columns) : columns);
}

/** Returns true if another column or constraint in the table definition may refer to the column. */
function mayBeReferenced(definitions: readonly string[], column: string): boolean {
  const names = [column, id(column).slice(1, -1)].map(fold);
  return definitions.some((text) =>
    COLUMN_REFERENCE_PATTERN.test(text) && names.some((name) => text.includes(name)) &&
    unquote(LEADING_NAME_PATTERN.exec(text)![0]) !== names[0]
  );
}

/** Splits a CREATE TABLE statement into its case-folded column and constraint definitions. */
export function splitDefinitions(sql: string): string[] {
  return splitFirstList(fold(stripComments(sql))).items.map((definition) => definition.trim());
}

/**
 * Returns the columns that SQLite can drop from an empty copy of the table. It makes several passes, because dropping
 * one column can remove a CHECK or generated value that needed another.
 */
function tryDroppingColumns(table: Table, columns: readonly string[]): string[] {
  using copy = openDatabase(":memory:");
  const fails = (sql: string) => unlessRejected(() => copy.prepare(sql).run()) === undefined;
  // A table's only column cannot be dropped, but the application could add another column first.
  const addSpareColumn = `ALTER TABLE ${id(table.name)} ADD COLUMN ${id(PREFIX)}`;
  // The definition may use an application-defined function or collation. Treat every column as droppable.
  if (fails(table.sql) || fails(addSpareColumn)) return [...columns];
  const remaining = new Set(columns);
  for (let before = Infinity; remaining.size < before;) {
    before = remaining.size;
    for (const column of remaining) {
      if (!fails(`ALTER TABLE ${id(table.name)} DROP COLUMN ${id(column)}`)) remaining.delete(column);
    }
  }
  return columns.filter((column) => !remaining.has(column));
}
