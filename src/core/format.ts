/** Formats counts, sizes and aligned columns for reports that operators read. */

/** How many characters of a node, cluster or invitation ID are shown. */
export const SHORT_ID_LENGTH = 8;

/** Returns a number with its noun, as in "1 row" or "1,200 rows". */
export function formatCount(count: number, noun: string): string {
  return `${count.toLocaleString("en")} ${noun}${count === 1 ? "" : "s"}`;
}

const UNIT_FACTOR = 1_000;
const UNITS = ["B", "KB", "MB", "GB", "TB"];

/** Formats a size with three significant digits and a decimal unit, such as "1.4 MB". */
export function formatBytes(bytes: number): string {
  const power = Math.min(UNITS.length - 1, Math.floor(Math.log(Math.max(1, bytes)) / Math.log(UNIT_FACTOR)));
  return `${Number((bytes / UNIT_FACTOR ** power).toPrecision(3))} ${UNITS[power]}`;
}

/** Returns one line for each row, with the cells padded to form columns. */
export function alignColumns(rows: readonly (readonly string[])[]): string[] {
  const widths: number[] = [];
  for (const row of rows) row.forEach((cell, column) => widths[column] = Math.max(widths[column] ?? 0, cell.length));
  return rows.map((row) => row.map((cell, column) => cell.padEnd(widths[column]!)).join("  ").trimEnd());
}

/** Quotes a word for a POSIX shell if necessary, so that a suggested command can be pasted. */
export function quoteShellWord(word: string): string {
  return /^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`;
}

/** Returns the start of a suggested command, such as "marmot doctor my.db". */
export function formatCommand(command: string, dbPath: string): string {
  // Only a word with a dot or a slash is recognized as a path.
  return `marmot ${command} ${/[./]/.test(dbPath) ? "" : "--db-path "}${quoteShellWord(dbPath)}`;
}
