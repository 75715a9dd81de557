/** Scans schema SQL for details that no pragma reports, such as index expressions and partial index conditions. */
import { UnsupportedSchemaError } from "../../core/errors.ts";
import { fold, id, unquote } from "../driver/quote.ts";

export interface IndexParts {
  /** The indexed terms as written, without ASC or DESC. */
  readonly terms: readonly string[];
  readonly where: string | null;
}

/** The number of characters searched for AS and its opening parenthesis. */
const AS_LOOKAHEAD_CHARS = 40;
/** Keywords that start a table constraint. A column can have one of these names only if it is quoted. */
export const CONSTRAINT_KEYWORDS: readonly string[] = ["constraint", "primary", "unique", "check", "foreign"];
const TOKEN_PATTERN = /[\w$\u0080-\uffff]+|\|\||[<>=!]=|<>|->>?|<<|>>|./suy;

/**
 * Splits SQL into tokens, with identifiers unquoted and comments removed.
 * @param spell converts each word. By default, it folds the case.
 */
export function tokenize(sql: string, spell: (word: string) => string = fold): string[] {
  const tokens: string[] = [];
  for (let i = 0; i < sql.length;) {
    const end = skipQuoted(sql, i);
    if (end > i) {
      const quoted = sql.slice(i, end);
      if (quoted.startsWith("'")) tokens.push(quoted);
      else if (!quoted.startsWith("--") && !quoted.startsWith("/*")) {
        const name = spell(unquote(quoted));
        tokens.push(CONSTRAINT_KEYWORDS.includes(name) ? id(name) : name);
      }
      i = end;
      continue;
    }
    TOKEN_PATTERN.lastIndex = i;
    const [token] = TOKEN_PATTERN.exec(sql)!;
    if (token.trim() !== "") tokens.push(spell(token));
    i += token.length;
  }
  return tokens;
}

/**
 * Extracts the terms and the WHERE clause of an index.
 * @param text A CREATE INDEX statement from sqlite_schema, which is known to be valid.
 */
export function parseIndexSql(text: string): IndexParts {
  const { items, rest } = splitFirstList(stripComments(text));
  return { terms: items.map((term) => term.trim().replace(/\s+(ASC|DESC)$/i, "")), where: parseWhere(rest) };
}

/** Returns the items of the first parenthesized list as written, and the text that follows the list. */
export function splitFirstList(sql: string): { readonly items: string[]; readonly rest: string } {
  const items: string[] = [];
  for (let from = findTopLevel(sql, 0, (char) => char === "(") + 1;;) {
    const end = findTopLevel(sql, from, (char) => char === "," || char === ")");
    items.push(sql.slice(from, end));
    if (sql[end] === ")") return { items, rest: sql.slice(end + 1) };
    from = end + 1;
  }
}

/** Returns the expressions of a table's generated columns, as written in its CREATE TABLE statement. */
export function parseGeneratedExpressions(sql: string): string[] {
  const found: string[] = [];
  for (let i = 0; i < sql.length;) {
    const skipped = skipQuoted(sql, i);
    const as = skipped > i ? null : /^AS\s*\(/i.exec(sql.slice(i, i + AS_LOOKAHEAD_CHARS));
    if (as !== null && !/\w/.test(sql[i - 1] ?? "")) {
      const open = i + as[0].length;
      found.push(sql.slice(open, findTopLevel(sql, open, (char) => char === ")")));
    }
    i = Math.max(skipped, i + 1);
  }
  return found;
}

/** Replaces the condition of each CHECK constraint in a CREATE TABLE statement with one that is always true. */
export function disableChecks(sql: string): string {
  const wordOrSymbol = /[\w$\P{ASCII}]+|./suy;
  let result = "";
  for (let i = 0; i < sql.length;) {
    wordOrSymbol.lastIndex = i;
    const token = sql.slice(i, skipQuoted(sql, i)) || wordOrSymbol.exec(sql)![0];
    result += token;
    i += token.length;
    if (fold(token) !== "check") continue;
    const open = findTopLevel(sql, i, (char) => char === "(");
    result += " (1)";
    i = findTopLevel(sql, open + 1, (char) => char === ")") + 1;
  }
  return result;
}

/** Replaces each comment with a space. A trailing comment would otherwise swallow any SQL that is appended. */
export function stripComments(sql: string): string {
  if (!sql.includes("--") && !sql.includes("/*")) return sql;
  let plain = "";
  for (let i = 0; i < sql.length;) {
    const end = Math.max(i + 1, skipQuoted(sql, i));
    plain += sql.startsWith("--", i) || sql.startsWith("/*", i) ? " " : sql.slice(i, end);
    i = end;
  }
  return plain;
}

function parseWhere(rest: string): string | null {
  const match = /^\s*WHERE([\s\S]*)$/i.exec(rest);
  return match ? match[1]!.trim().replace(/;$/, "") : null;
}

/**
 * Returns the position of the first character at or after `start` that satisfies `matches` and is outside quotes,
 * comments and parentheses. Throws if there is none.
 */
export function findTopLevel(sql: string, start: number, matches: (char: string) => boolean): number {
  let depth = 0;
  for (let i = start; i < sql.length; i++) {
    const char = sql[i]!;
    const skipped = skipQuoted(sql, i);
    if (skipped > i) {
      i = skipped - 1;
    } else if (depth === 0 && matches(char)) {
      return i;
    } else if (char === "(") {
      depth++;
    } else if (char === ")") {
      depth--;
    }
  }
  throw new UnsupportedSchemaError(`Cannot parse SQL: unexpected end of input in ${sql}`);
}

const CLOSING_QUOTES: Record<string, string> = { "'": "'", '"': '"', "`": "`", "[": "]" };

/** Returns the position after the quoted token or comment that starts at `i`, or `i` if none starts there. */
export function skipQuoted(sql: string, i: number): number {
  if (sql.startsWith("--", i)) return skipPast(sql, "\n", i);
  if (sql.startsWith("/*", i)) return skipPast(sql, "*/", i + 2);
  const closing = CLOSING_QUOTES[sql[i]!];
  if (closing === undefined) return i;
  let end = skipPast(sql, closing, i + 1);
  while (closing !== "]" && sql[end] === closing) end = skipPast(sql, closing, end + 1);
  return end;
}

function skipPast(sql: string, closing: string, from: number): number {
  const at = sql.indexOf(closing, from);
  return at < 0 ? sql.length : at + closing.length;
}
