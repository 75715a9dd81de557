/** Prints a command's report, its notes and its log. */
import process from "node:process";
import type { EffectiveConfig } from "../../config/effective.ts";
import { escapeText } from "../../core/format.ts";
import { redactMessage } from "../../core/redaction.ts";
import type { Log, LogFields } from "../../core/runtime_interface.ts";
import { completeLog } from "../../state/remedies.ts";
import { toApplicationName } from "../../core/table_filter.ts";
import { createLog } from "../../runtime/logger.ts";
import { STDERR, STDOUT, writeStdio } from "../../runtime/stdio.ts";
import { toLabel } from "../../state/site_file.ts";
import { ProgressBar } from "./progress_bar.ts";

const CLEAR_SCREEN = "\x1b[2J\x1b[H";
/** Assumed if the terminal does not report its size. */
const DEFAULT_COLUMNS = 80;

/** The result of a command, which is printed as text or, with --json, as JSON. */
export interface Report {
  /** Nothing is printed if it is empty. */
  readonly text: string;
  /** Property names and values are a compatibility surface. An iterator is printed as an array, piece by piece. */
  readonly json: object;
  /** Lines for the operator. They go to standard error, so that the output can be redirected. */
  readonly notes?: readonly string[];
  /** A line for standard error with --json, if the text says something for which the JSON has no place. */
  readonly jsonWarning?: string | undefined;
  /** The default is success. */
  readonly exitCode?: number;
}

export function printReport(report: Report, asJson: boolean): void {
  const { json, notes = [], jsonWarning } = report;
  if (asJson && json instanceof Iterator) printJsonArray(json);
  else {
    const output = escapeText(asJson ? toJson(json) : report.text);
    if (output !== "") writeStdio(STDOUT, output.endsWith("\n") ? output : `${output}\n`);
  }
  if (asJson && jsonWarning !== undefined) writeStdio(STDERR, `${escapeText(jsonWarning)}\n`);
  for (const line of notes.flatMap((note) => note.split("\n"))) printNote(line);
}

/** Prints what `toJson` would for an array, which may be too large for one string. */
function printJsonArray(elements: Iterable<unknown>): void {
  let isEmpty = true;
  for (const element of elements) {
    const indented = toJson([element]).slice("[".length, -"\n]".length);
    writeStdio(STDOUT, escapeText(`${isEmpty ? "[" : ","}${indented}`));
    isEmpty = false;
  }
  writeStdio(STDOUT, isEmpty ? "[]\n" : "\n]\n");
}

export function printNote(line: string): void {
  writeStdio(STDERR, `# ${escapeText(line)}\n`);
}

export function printError(text: string): void {
  writeStdio(STDERR, `marmot: ${escapeText(redactMessage(text))}\n`);
}

/** Does nothing unless the output is a terminal. */
export function clearScreen(): void {
  if (process.stdout.isTTY) writeStdio(STDOUT, CLEAR_SCREEN);
}

function toTextFields(fields: LogFields): LogFields {
  const { database, table } = fields;
  return {
    ...fields,
    ...typeof database === "string" && { database: toLabel(database) },
    ...typeof table === "string" && { table: toApplicationName(table) },
  };
}

export function createCommandLog({ config }: EffectiveConfig): Log {
  const { logFormat: format, logLevel: level, dbPath } = config;
  const isTerminal = process.stderr.isTTY === true;
  const bar = new ProgressBar({
    write: (text) => writeStdio(STDERR, text),
    columns: () => process.stderr.columns || DEFAULT_COLUMNS,
  });
  const write = (line: string) => {
    bar.clear();
    writeStdio(STDERR, line);
  };
  const colors = isTerminal && !process.env.NO_COLOR;
  const log = completeLog(createLog({ format, level, colors, toTextFields, write }), { dbPath });
  const hasBar = isTerminal && process.env.TERM !== "dumb" && format === "text" && ["debug", "info"].includes(level);
  return hasBar ? { ...log, progress: (report) => bar.show(report) } : log;
}

/** Serializes a report. Bigints become strings, and undefined becomes null so that its key is not omitted. */
export function toJson(value: unknown): string {
  return JSON.stringify(value, (_, element) => typeof element === "bigint" ? String(element) : element ?? null, 2);
}
