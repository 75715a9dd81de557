/** Parses and normalizes schema SQL, so that comparisons ignore quoting, case, comments and whitespace. */
import { scan, skipQuoted, withoutComments } from "../catalog/sql_scanner.ts";
import { fold, id, unquote } from "../driver/quote.ts";

/** Keywords that start a table constraint. A column can have one of these names only if it is quoted. */
const CONSTRAINTS: readonly string[] = ["constraint", "primary", "unique", "check", "foreign"];
const NAME = /^\s*("(?:[^"]|"")*"|`(?:[^`]|``)*`|\[[^\]]*\]|[\w$\u0080-\uffff]+)/u;
const WORD = /[\w$\u0080-\uffff]+|\|\||[<>=!]=|<>|->>?|<<|>>|./suy;

/** Splits SQL into case-folded tokens, with identifiers unquoted and comments removed. */
export function wordsOf(sql: string): string[] {
  const words: string[] = [];
  for (let i = 0; i < sql.length;) {
    const end = skipQuoted(sql, i);
    if (end > i) {
      const quoted = sql.slice(i, end);
      if (quoted.startsWith("'")) words.push(quoted);
      else if (!quoted.startsWith("--") && !quoted.startsWith("/*")) {
        const name = fold(unquote(quoted));
        words.push(CONSTRAINTS.includes(name) ? id(name) : name);
      }
      i = end;
      continue;
    }
    WORD.lastIndex = i;
    const [word] = WORD.exec(sql)!;
    if (word.trim() !== "") words.push(fold(word));
    i += word.length;
  }
  return words;
}

/** A column definition, a table constraint or the table options in a CREATE TABLE statement. */
export interface Part {
  /** For a column, its name in the original case. */
  readonly name: string;
  readonly words: readonly string[];
  readonly text: string;
}

export interface TableText {
  readonly isVirtual: boolean;
  /** The columns by case-folded name, in declared order. */
  readonly columns: ReadonlyMap<string, Part>;
  /** The table constraints, keyed by their normalized tokens. */
  readonly constraints: ReadonlyMap<string, Part>;
  /** The text after the closing parenthesis, such as STRICT or WITHOUT ROWID. */
  readonly options: Part;
}

/** Splits a CREATE TABLE statement from sqlite_schema into columns, constraints and options. */
export function readTable(sql: string): TableText {
  const plain = withoutComments(sql);
  const columns = new Map<string, Part>();
  const constraints = new Map<string, Part>();
  const isVirtual = isVirtualTable(sql);
  const partOf = (text: string): Part => {
    return { name: unquote(NAME.exec(text)?.[1] ?? ""), text: text.trim(), words: wordsOf(text) };
  };
  if (isVirtual) return { isVirtual, columns, constraints, options: partOf(plain) };
  for (let from = scan(plain, 0, (char) => char === "(") + 1;;) {
    const end = scan(plain, from, (char) => char === "," || char === ")");
    const part = partOf(plain.slice(from, end));
    if (CONSTRAINTS.includes(part.words[0]!)) constraints.set(JSON.stringify(part.words), part);
    else columns.set(fold(part.name), part);
    if (plain[end] === ")") return { isVirtual, columns, constraints, options: partOf(plain.slice(end + 1)) };
    from = end + 1;
  }
}

export function isVirtualTable(sql: string): boolean {
  return /^\s*CREATE\s+VIRTUAL\s/i.test(sql);
}

/**
 * Returns a string that is equal for equivalent definitions. Column order is significant, because an INSERT without a
 * column list depends on it.
 */
export function meaningOf(type: string, sql: string): string {
  if (type !== "table" || isVirtualTable(sql)) return JSON.stringify(wordsOf(sql));
  const { columns, constraints, options } = readTable(sql);
  const parts = [...columns].map(([name, { words }]) => [name, ...words.slice(1)]);
  return JSON.stringify([parts, [...constraints.keys()].sort(), options.words]);
}
