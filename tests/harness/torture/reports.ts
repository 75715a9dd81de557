/** Describes the JSON output of `marmot status` and application.py. */
export interface Status {
  readonly running: boolean;
  readonly connected: boolean;
  readonly pending: readonly unknown[];
  readonly parked: readonly unknown[];
  readonly stops: readonly string[];
  readonly shards: readonly {
    readonly cursor: number;
    readonly bytes?: number;
    readonly end: number;
    readonly publisher: string;
    readonly stopped: string | null;
  }[];
}

/** One line of output from application.py. */
export interface ApplicationReport {
  readonly reads?: number;
  readonly commits?: number;
  readonly full?: string;
  readonly violation?: string;
}

/** Parses the output of application.py, ignoring an incomplete last line. */
export function parseReports(output: string): ApplicationReport[] {
  const lines = output.split("\n").slice(0, -1).filter((line) => line.startsWith("{"));
  return lines.map((line) => JSON.parse(line));
}
