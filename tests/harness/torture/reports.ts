/** What a node's programs print as JSON: Marmot when it is asked, and applications a line each time. */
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

/** of an application, a line each time */
export interface Report {
  readonly reads?: number;
  readonly commits?: number;
  readonly full?: string;
  readonly violation?: string;
}

/** What an application has printed; a last line that is not whole is left out. */
export function reports(output: string): Report[] {
  const lines = output.split("\n").slice(0, -1).filter((line) => line.startsWith("{"));
  return lines.map((line) => JSON.parse(line));
}
