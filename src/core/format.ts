/** Formats counts, sizes, aligned columns, commands and untrusted text for reports that operators read. */
import { Buffer } from "node:buffer";
import process from "node:process";

/** How many characters of a node, cluster or invitation ID are shown. */
export const SHORT_ID_LENGTH = 8;

/** Returns a number with its noun, as in "1 row" or "1,200 rows". */
export function formatCount(count: number, noun: string): string {
  return `${count.toLocaleString("en")} ${noun}${count === 1 ? "" : "s"}`;
}

/** Control characters, line and paragraph separators, and the characters that change the direction of text. */
const CONTROL_CHARACTER = /[\p{Cc}\p{Bidi_Control}\u2028\u2029]/gu;

/** Escapes the characters that a terminal would obey. The escapes are also valid in JSON and TOML strings. */
export function escapeLine(text: string): string {
  return text.replace(CONTROL_CHARACTER, (character) => `\\u${character.charCodeAt(0).toString(16).padStart(4, "0")}`);
}

/** Like `escapeLine`, but keeps line breaks and tabs. All output passes through it. */
export function escapeText(text: string): string {
  return text.replace(CONTROL_CHARACTER, (character) => "\n\t".includes(character) ? character : escapeLine(character));
}

/** Joins a report's lines, so that a name with a line break cannot add one. */
export function joinLines(lines: readonly string[]): string {
  return lines.map(escapeLine).join("\n");
}

const UNIT_FACTOR = 1_000;
const UNITS = ["B", "KB", "MB", "GB", "TB"];

/** Formats a size with three significant digits and a decimal unit, such as "1.4 MB". */
export function formatBytes(bytes: number): string {
  const power = Math.min(UNITS.length - 1, Math.floor(Math.log(Math.max(1, bytes)) / Math.log(UNIT_FACTOR)));
  return `${Number((bytes / UNIT_FACTOR ** power).toPrecision(3))} ${UNITS[power]}`;
}

/** Returns one line for each row, with the cells padded to form columns. */
export function alignColumns(cells: readonly (readonly string[])[]): string[] {
  const rows = cells.map((row) => row.map(escapeLine));
  const widths: number[] = [];
  for (const row of rows) row.forEach((cell, column) => widths[column] = Math.max(widths[column] ?? 0, cell.length));
  return rows.map((row) => row.map((cell, column) => cell.padEnd(widths[column]!)).join("  ").trimEnd());
}

const IS_WINDOWS = process.platform === "win32";

/** Quotes a word for this system's shells if necessary, so that a suggested command can be pasted. */
export const quoteShellWord: (word: string) => string = IS_WINDOWS ? quoteWindowsWord : quotePosixWord;

/**
 * Quotes a word for PowerShell and cmd. They share no escape, so the rare character that needs one gets PowerShell's,
 * which cmd takes for plain text.
 */
export function quoteWindowsWord(word: string): string {
  if (/^[\w+=:./\\-]+$/.test(word)) return word;
  const escape = (character: string) => `$([char]${character.charCodeAt(0)})`;
  // PowerShell takes curly quotes for plain ones, and cmd expands a name between two percent signs.
  const escaped = word.replace(/["$`\u201c-\u201e]|%(?=[^]*%)/g, escape).replace(CONTROL_CHARACTER, escape);
  // A program takes a backslash before the closing quote for an escape.
  return `"${escaped.replace(/\\+$/, "$&$&")}"`;
}

/** Quotes a word for bash and zsh. */
function quotePosixWord(word: string): string {
  // zsh expands a word that starts with "=" to the path of a program.
  if (/^(?!=)[\w@%+=:,./-]+$/.test(word)) return word;
  if (escapeLine(word) === word) return `'${word.replaceAll("'", "'\\''")}'`;
  // Bytes mean the same in every locale and version of bash.
  const toBytes = (character: string) => Buffer.from(character).toString("hex").replace(/../g, "\\x$&");
  return `$'${word.replace(/['\\!]/g, toBytes).replace(CONTROL_CHARACTER, toBytes)}'`;
}

/** Returns the start of a suggested command, such as "marmot doctor my.db". */
export function formatCommand(command: string, dbPath: string): string {
  // Only a word with a dot or a slash is recognized as a path, and only if it does not look like a flag.
  if (dbPath.startsWith("-")) return formatCommand(command, `./${dbPath}`);
  return `marmot ${command} ${/[./]/.test(dbPath) ? "" : "--db-path "}${quoteShellWord(dbPath)}`;
}

/** Returns a suggested command that renames a file, and does not silently replace another one. */
export function formatMoveCommand(from: string, to: string): string {
  return `${IS_WINDOWS ? "move" : "mv -i"} ${quoteShellWord(from)} ${quoteShellWord(to)}`;
}

export function formatTime(time: number): string {
  return new Date(time).toISOString();
}
