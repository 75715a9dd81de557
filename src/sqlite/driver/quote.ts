/** Quotes identifiers and literals for use in SQL text. */

/** Quotes an identifier. Names can be reserved words or contain spaces and quotes, so quoting is unconditional. */
export function id(name: string): string {
  return `"${name.replaceAll('"', '""')}"`;
}

export const idList = (names: readonly string[]): string => names.map(id).join();

/** Removes any of SQLite's identifier quoting styles. An unquoted name is returned unchanged. */
export function unquote(name: string): string {
  const quote = name[0]!;
  if (!['"', "`", "["].includes(quote)) return name;
  const inner = name.slice(1, -1);
  return quote === "[" ? inner : inner.replaceAll(quote + quote, quote);
}

/** Quotes a string literal. */
export function quoteString(value: string): string {
  return `'${value.replaceAll("'", "''")}'`;
}

/** Returns a COLLATE clause for a built-in collation. Application-defined collations are replaced by BINARY. */
export function knownCollate(collation: string): string {
  return ` COLLATE ${/^(BINARY|NOCASE|RTRIM)$/i.test(collation) ? collation : "BINARY"}`;
}

const NON_ASCII = /[\u0080-\uffff]/;

/** Converts ASCII letters to lowercase, as SQLite does to compare names. Maps of names use the result as their key. */
export function fold(name: string): string {
  return NON_ASCII.test(name) ? name.replace(/[A-Z]/g, (letter) => letter.toLowerCase()) : name.toLowerCase();
}

/**
 * A LIMIT clause that takes the limit as a parameter. With a plain `LIMIT ?`, SQLite recompiles the statement whenever
 * the bound value changes, which takes ten times as long as reading a row.
 */
export const LIMIT = "LIMIT ? + 0";

/** Returns the index of a name in a list, or -1. Two nodes may spell one name in different cases. */
export function indexOfName(names: readonly string[], name: string): number {
  return names.map(fold).indexOf(fold(name));
}

export function includesName(names: readonly string[], name: string): boolean {
  return indexOfName(names, name) >= 0;
}
