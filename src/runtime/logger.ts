/** Implements `Log` with LogTape's levels and formatters. */
import {
  compareLogLevel,
  type FormattedValues,
  getAnsiColorFormatter,
  getJsonLinesFormatter,
  getTextFormatter,
  type LogLevel as LogTapeLevel,
  type TextFormatter,
} from "@logtape/logtape";
import { escapeText } from "../core/format.ts";
import { redactMessage } from "../core/redaction.ts";
import type { Log, LogFields } from "../core/runtime_interface.ts";

export type LogFormat = "text" | "json";
export type LogLevel = "debug" | "info" | "warn" | "error";

export interface LogOptions {
  readonly format: LogFormat;
  /** The lowest level to log. */
  readonly level: LogLevel;
  /** Whether text output uses terminal colors. */
  readonly colors: boolean;
  /** Rewords the fields for a person. JSON keeps them as they are. */
  readonly toTextFields?: (fields: LogFields) => LogFields;
  /** Synchronously writes one complete line, including its line break. */
  readonly write: (line: string) => void;
}

const LOGTAPE_LEVELS = { debug: "debug", info: "info", warn: "warning", error: "error" } as const;
const LEVEL_LABELS: Partial<Record<LogTapeLevel, string>> = {
  debug: "DEBUG",
  info: "INFO ",
  warning: "WARN ",
  error: "ERROR",
};

/** Creates an independent logger without using or modifying LogTape's global configuration. */
export function createLog(options: LogOptions): Log {
  const format = createFormatter(options);
  const lowest = LOGTAPE_LEVELS[options.level];
  const logger = (level: LogTapeLevel) => (message: string, fields: LogFields = {}) => {
    if (compareLogLevel(level, lowest) < 0) return;
    const properties = options.format === "text" ? options.toTextFields?.(fields) ?? fields : fields;
    const definedFields = Object.fromEntries(Object.entries(properties).filter(([, value]) => value !== undefined));
    const redacted = redactMessage(message);
    options.write(
      format({
        category: ["marmot"],
        level,
        message: [options.format === "json" ? redacted : escapeText(redacted)],
        rawMessage: redacted,
        timestamp: Date.now(),
        properties: definedFields,
      }),
    );
  };
  return { debug: logger("debug"), info: logger("info"), warn: logger("warning"), error: logger("error") };
}

function createFormatter({ format, colors }: LogOptions): TextFormatter {
  if (format === "json") {
    const formatJson = getJsonLinesFormatter({ properties: "flatten" });
    return (record) => escapeText(formatJson(record));
  }
  const layout = {
    timestamp: "rfc3339",
    level: (level: LogTapeLevel) => LEVEL_LABELS[level] ?? level,
    format: ({ timestamp, level, message, record }: FormattedValues) =>
      [timestamp, level, message, ...formatFields(record.properties).map(escapeText)].join(" "),
  } as const;
  return colors ? getAnsiColorFormatter(layout) : getTextFormatter(layout);
}

function formatFields(properties: Record<string, unknown>): string[] {
  return Object.entries(properties).map(([key, value]) => `${key}=${formatFieldValue(String(value))}`);
}

/** Quotes a value if it would be ambiguous to a reader or to a program that splits lines at spaces. */
function formatFieldValue(text: string): string {
  return /^[\x21\x23-\x3c\x3e-\x7e\u00a1-\uffff]+$/u.test(text) ? text : JSON.stringify(text);
}
