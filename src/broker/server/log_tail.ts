/** Tails nats-server's log so that Marmot can forward problems and detect failures that require a restart. */
import { statSync } from "node:fs";
import { open } from "node:fs/promises";
import { unlessFailing } from "../../core/errors.ts";

/** If more than this was written since the last read, only the end is read. */
const MAX_READ_BYTES = 256 * 1024;

export type ServerLogLevel = "info" | "warn" | "error";

export interface ServerLogLine {
  readonly level: ServerLogLevel;
  readonly text: string;
}

const LEVELS: Readonly<Record<string, ServerLogLevel>> = { WRN: "warn", ERR: "error", FTL: "error" };

/** Follows a log file across truncation and rotation. */
export class ServerLogTail {
  #position: number;
  #partialLine = "";

  /** Creates a reader that skips the file's current contents. */
  constructor(private readonly file: string) {
    this.#position = readFileSize(file);
  }

  /** Returns the complete lines written since the previous call. */
  async read(): Promise<ServerLogLine[]> {
    const size = readFileSize(this.file);
    if (size === this.#position) return [];
    if (size < this.#position) this.#position = 0;
    const start = Math.max(this.#position, size - MAX_READ_BYTES);
    const bytes = new Uint8Array(size - start);
    await using handle = await open(this.file, "r");
    const { bytesRead } = await handle.read(bytes, 0, bytes.length, start);
    this.#position = start + bytesRead;
    const lines = (this.#partialLine + new TextDecoder().decode(bytes.subarray(0, bytesRead))).split("\n");
    this.#partialLine = lines.pop() ?? "";
    return lines.map(parseLine).filter((line) => line !== undefined);
  }
}

function readFileSize(file: string): number {
  // The server may not have created the file yet, or may be rotating it.
  return unlessFailing(() => statSync(file).size) ?? 0;
}

/** Parses a line of the form `[123] 2026/01/31 12:00:00.000000 [ERR] text`. */
function parseLine(line: string): ServerLogLine | undefined {
  const [, levelTag = "", text = ""] = /^\[\d+\] [\d/]+ [\d:.]+ \[(\w+)\] (.*)$/.exec(line) ?? [];
  return text === "" ? undefined : { level: LEVELS[levelTag] ?? "info", text };
}

/** Returns true if the line reports a failed write. JetStream then stores nothing until it is restarted. */
export function isStorageFailure(line: ServerLogLine): boolean {
  return line.level === "error" &&
    /critical write error|out of (file )?(resources|space)|no space left/i.test(line.text);
}

/** Returns the reason that a server exited: its last logged error, or else the first line of its standard error. */
export function findExitReason(lines: readonly ServerLogLine[], output: string): string {
  const error = lines.findLast((line) => line.level === "error")?.text;
  // Skip the shell's "Killed" or "Terminated" line, which only repeats the exit status.
  const printed = output.split("\n").map((line) => line.trim()).find((line) => !/^(Killed|Terminated)?$/.test(line)) ??
    "";
  return error ?? printed.replace(/^nats-server: /, "");
}
