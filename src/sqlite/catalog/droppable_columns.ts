/**
 * Determines which columns an application could drop. The capture triggers need extra SQL for these columns; see
 * changelog/triggers.ts.
 */
import { openDatabase, sqliteProblem } from "../driver/connection.ts";
import { scan, withoutComments } from "./sql_scanner.ts";
import { fold, id, unquote } from "../driver/quote.ts";
import { PREFIX, type Table } from "./introspect.ts";

/** Matches the clauses of a table definition that can refer to other columns. */
const NEEDS_COLUMNS = /\b(check|as|unique|foreign)\b/;
const FIRST_NAME = /^(?:"(?:[^"]|"")*"|`(?:[^`]|``)*`|\[[^\]]*\]|[^\s"`[(]*)/;
/** Results by CREATE TABLE statement. They are cached because they are needed after every schema change. */
const known = new Map<string, ReadonlySet<string>>();

/**
 * Returns all columns except those that the table's own constraints and generated columns need. Indexes and triggers
 * are ignored, because the application can drop them first.
 */
export function droppableColumns(table: Table): ReadonlySet<string> {
  let columns = known.get(table.sql);
  if (columns === undefined) known.set(table.sql, columns = find(table));
  return columns;
}

function find(table: Table): ReadonlySet<string> {
  const held = new Set([...table.key, ...table.constrained].map(fold));
  const columns = [...table.columns, ...table.generated].filter((column) => !held.has(fold(column)));
  const definitions = definitionsOf(table.sql);
  const isNeeded = columns.some((column) => isNamedElsewhere(definitions, column));
  return new Set(isNeeded ? dropAll(table, columns) : columns);
}

/** Returns true if another column or constraint in the table definition may refer to the column. */
function isNamedElsewhere(definitions: readonly string[], column: string): boolean {
  const names = [column, id(column).slice(1, -1)].map(fold);
  return definitions.some((text) =>
    NEEDS_COLUMNS.test(text) && names.some((name) => text.includes(name)) &&
    unquote(FIRST_NAME.exec(text)![0]) !== names[0]
  );
}

/** Splits a CREATE TABLE statement into its case-folded column and constraint definitions. */
function definitionsOf(sql: string): string[] {
  const plain = fold(withoutComments(sql));
  const found: string[] = [];
  for (let from = scan(plain, 0, (char) => char === "(") + 1;;) {
    const end = scan(plain, from, (char) => char === "," || char === ")");
    found.push(plain.slice(from, end).trim());
    if (plain[end] === ")") return found;
    from = end + 1;
  }
}

/**
 * Returns the columns that SQLite can drop from an empty copy of the table. It makes several passes, because dropping
 * one column can remove a CHECK or generated value that needed another.
 */
function dropAll(table: Table, columns: readonly string[]): string[] {
  const copy = openDatabase(":memory:");
  try {
    const refuses = (sql: string) => {
      try {
        copy.prepare(sql).run();
        return false;
      } catch (error) {
        if (sqliteProblem(error) !== "other") throw error;
        return true;
      }
    };
    // A table's only column cannot be dropped, but the application could add another column first.
    const another = `ALTER TABLE ${id(table.name)} ADD COLUMN ${id(PREFIX)}`;
    // The definition may use an application-defined function or collation. Treat every column as droppable.
    if (refuses(table.sql) || refuses(another)) return [...columns];
    const left = new Set(columns);
    for (let before = Infinity; left.size < before;) {
      before = left.size;
      for (const column of left) {
        if (!refuses(`ALTER TABLE ${id(table.name)} DROP COLUMN ${id(column)}`)) left.delete(column);
      }
    }
    return columns.filter((column) => !left.has(column));
  } finally {
    copy.close();
  }
}
