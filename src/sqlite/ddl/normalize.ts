/** What the texts of a schema mean, whatever their quotes, case, comments and white space. */
import { scan, skipQuoted, withoutComments } from "../catalog/sql_scanner.ts";
import { fold, id, unquote } from "../driver/quote.ts";

/** They begin a constraint of a table, where a column may be called so in quotes. */
const CONSTRAINTS: readonly string[] = ["constraint", "primary", "unique", "check", "foreign"];
const NAME = /^\s*("(?:[^"]|"")*"|`(?:[^`]|``)*`|\[[^\]]*\]|[\w$\u0080-\uffff]+)/u;
const WORD = /[\w$\u0080-\uffff]+|\|\||[<>=!]=|<>|->>?|<<|>>|./suy;

/** The words of a text, names without quotes: equal for texts that mean the same. */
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

/** A column or a constraint of a table. */
export interface Part {
  /** of a column, as written */
  readonly name: string;
  readonly words: readonly string[];
  readonly text: string;
}

export interface TableText {
  readonly isVirtual: boolean;
  /** by folded name, in order */
  readonly columns: ReadonlyMap<string, Part>;
  /** by what they mean */
  readonly constraints: ReadonlyMap<string, Part>;
  /** what follows the parenthesis: STRICT, WITHOUT ROWID */
  readonly options: Part;
}

/** @param sql CREATE TABLE as it stands in sqlite_schema */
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

/** The same for two texts that make the same of a database. The order of columns counts: an INSERT without names needs it. */
export function meaningOf(type: string, sql: string): string {
  if (type !== "table" || isVirtualTable(sql)) return JSON.stringify(wordsOf(sql));
  const { columns, constraints, options } = readTable(sql);
  const parts = [...columns].map(([name, { words }]) => [name, ...words.slice(1)]);
  return JSON.stringify([parts, [...constraints.keys()].sort(), options.words]);
}
