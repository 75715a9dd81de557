/** How names and constants stand in SQL text. */

/** An identifier, always quoted: reserved words, spaces and quotes are names too. */
export function id(name: string): string {
  return `"${name.replaceAll('"', '""')}"`;
}

/** The name that an identifier stands for, quoted in any of SQLite's ways or not at all. */
export function unquote(name: string): string {
  const quote = name[0]!;
  if (!['"', "`", "["].includes(quote)) return name;
  const inner = name.slice(1, -1);
  return quote === "[" ? inner : inner.replaceAll(quote + quote, quote);
}

/** A string constant. */
export function text(value: string): string {
  return `'${value.replaceAll("'", "''")}'`;
}

/** COLLATE as SQLite itself knows it: to the byte where only the application knows how. */
export function knownCollate(collation: string): string {
  return ` COLLATE ${/^(BINARY|NOCASE|RTRIM)$/i.test(collation) ? collation : "BINARY"}`;
}

/** SQLite compares names without regard to the case of ASCII letters; maps are keyed by this. */
export function fold(name: string): string {
  return name.replace(/[A-Z]/g, (letter) => letter.toLowerCase());
}

/**
 * The end of a SELECT that takes the limit as its last parameter. SQLite compiles a statement anew whenever another value is
 * bound to a plain `LIMIT ?`: that takes ten times as long as it does to read a row.
 */
export const LIMIT = "LIMIT ? + 0";
