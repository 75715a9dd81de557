/** Parses and normalizes schema SQL, so that comparisons ignore quoting, case, comments and whitespace. */
import { TextCache } from "../../core/maps.ts";
import { CONSTRAINT_KEYWORDS, splitFirstList, stripComments, tokenize } from "../catalog/sql_scanner.ts";
import { fold, unquote } from "../driver/quote.ts";

/** This covers about 2,000 tables of ordinary width. */
export const MAX_CACHED_CHARACTERS = 1_000_000;
const LEADING_NAME_PATTERN = /^\s*("(?:[^"]|"")*"|`(?:[^`]|``)*`|\[[^\]]*\]|[\w$\u0080-\uffff]+)/u;

/** A column definition, a table constraint or the table options in a CREATE TABLE statement. */
export interface TableClause {
  /** For a column, its name in the original case. */
  readonly name: string;
  readonly tokens: readonly string[];
  readonly text: string;
}

export interface ParsedTable {
  readonly isVirtual: boolean;
  /** The columns by case-folded name, in declared order. */
  readonly columns: ReadonlyMap<string, TableClause>;
  /** The table constraints, keyed by their normalized tokens. */
  readonly constraints: ReadonlyMap<string, TableClause>;
  /** The text after the closing parenthesis, such as STRICT or WITHOUT ROWID. */
  readonly options: TableClause;
}

/** Every report and every step of a migration compares all definitions, few of which have changed. */
const parsedTables = new TextCache<ParsedTable>(MAX_CACHED_CHARACTERS);
const normalizedSql = new TextCache<string>(MAX_CACHED_CHARACTERS);

/** Splits a CREATE TABLE statement from sqlite_schema into columns, constraints and options. */
export function parseTable(sql: string): ParsedTable {
  return parsedTables.get(sql, () => splitTable(sql));
}

function splitTable(sql: string): ParsedTable {
  const plain = stripComments(sql);
  const columns = new Map<string, TableClause>();
  const constraints = new Map<string, TableClause>();
  const isVirtual = isVirtualTable(sql);
  const parseClause = (text: string): TableClause => {
    return { name: unquote(LEADING_NAME_PATTERN.exec(text)?.[1] ?? ""), text: text.trim(), tokens: tokenize(text) };
  };
  if (isVirtual) return { isVirtual, columns, constraints, options: parseClause(plain) };
  const { items, rest } = splitFirstList(plain);
  for (const part of items.map(parseClause)) {
    if (CONSTRAINT_KEYWORDS.includes(part.tokens[0]!)) constraints.set(JSON.stringify(part.tokens), part);
    else columns.set(fold(part.name), part);
  }
  return { isVirtual, columns, constraints, options: parseClause(rest) };
}

export function isVirtualTable(sql: string): boolean {
  return /^\s*CREATE\s+VIRTUAL\s/i.test(sql);
}

/**
 * Returns a string that is equal for equivalent definitions. Column order is significant, because an INSERT without a
 * column list depends on it.
 */
export function normalizeSql(type: string, sql: string): string {
  const isParsed = type === "table" && !isVirtualTable(sql);
  return normalizedSql.get(`${type} ${sql}`, () => isParsed ? normalizeTable(sql) : JSON.stringify(tokenize(sql)));
}

function normalizeTable(sql: string): string {
  const { columns, constraints, options } = parseTable(sql);
  const parts = [...columns].map(([name, { tokens }]) => [name, ...tokens.slice(1)]);
  return JSON.stringify([parts, [...constraints.keys()].sort(), options.tokens]);
}
