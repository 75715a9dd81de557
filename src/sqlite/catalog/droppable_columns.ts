/** Tells which columns of a table an application may drop some day: see triggers.ts for what that costs. */
import { openDatabase, sqliteProblem } from "../driver/connection.ts";
import { scan, withoutComments } from "./sql_scanner.ts";
import { fold, id, unquote } from "../driver/quote.ts";
import { PREFIX, type Table } from "./introspect.ts";

/** What a table's own text may need a column for, besides the column itself */
const NEEDS_COLUMNS = /\b(check|as|unique|foreign)\b/;
const FIRST_NAME = /^(?:"(?:[^"]|"")*"|`(?:[^`]|``)*`|\[[^\]]*\]|[^\s"`[(]*)/;
/** By the text of CREATE TABLE: it is asked for whenever a schema has changed. */
const known = new Map<string, ReadonlySet<string>>();

/** All but those that the table's own constraints and generated columns need; an index or a trigger can be dropped first. */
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

/** Does a table's text perhaps need the column in another place than where it is declared? */
function isNamedElsewhere(definitions: readonly string[], column: string): boolean {
  const names = [column, id(column).slice(1, -1)].map(fold);
  return definitions.some((text) =>
    NEEDS_COLUMNS.test(text) && names.some((name) => text.includes(name)) &&
    unquote(FIRST_NAME.exec(text)![0]) !== names[0]
  );
}

/** The columns and constraints of CREATE TABLE, folded. */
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

/** SQLite itself is asked, with an empty copy: a column may go once another one has gone whose CHECK or value needs it. */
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
    // the last column can't be dropped, but another may be added before
    const another = `ALTER TABLE ${id(table.name)} ADD COLUMN ${id(PREFIX)}`;
    // only the application may have a function or collation that the text names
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
