/** Defines benchmark results: the figures measured in each round and the resources used. */

interface FigureKind {
  /** The column heading. Abbreviated headings, such as "p99", continue the previous column's heading. */
  readonly title: string;
  /** The name in a chart legend, which must make sense without the other columns. */
  readonly legend: string;
  readonly unit: string;
}

/** The labels and unit of each figure, in column order. The keys are stored in docs/benchmarks/*.json. */
export const FIGURES = {
  bare: { title: "bare SQLite", legend: "bare SQLite", unit: "rows/s" },
  captured: { title: "with capture, Marmot stopped", legend: "with capture, Marmot stopped", unit: "rows/s" },
  capturedRatio: { title: "… of bare", legend: "with capture, Marmot stopped", unit: "share" },
  replicated: { title: "with replication", legend: "with replication", unit: "rows/s" },
  replicatedRatio: { title: "… of bare", legend: "with replication", unit: "share" },
  endToEnd: { title: "end to end", legend: "end to end", unit: "rows/s" },
  endToEndRatio: { title: "… of bare", legend: "end to end", unit: "share" },
  lag: { title: "lag when the writer stops", legend: "lag", unit: "ms" },
  syncP50: { title: "disk fsync, p50", legend: "fsync, p50", unit: "ms" },
  syncP99: { title: "p99", legend: "fsync, p99", unit: "ms" },
  answerP50: { title: "broker publish round trip, p50", legend: "broker only, p50", unit: "ms" },
  answerP99: { title: "p99", legend: "broker only, p99", unit: "ms" },
  resumed: { title: "time to resume", legend: "time to resume", unit: "ms" },
  visibleP50: { title: "commit to visible, p50", legend: "p50", unit: "ms" },
  visibleP99: { title: "p99", legend: "p99", unit: "ms" },
  visibleMax: { title: "max", legend: "max", unit: "ms" },
  longest: { title: "maximum row delay", legend: "maximum delay", unit: "ms" },
  catchUp: { title: "catch-up throughput", legend: "catch-up", unit: "rows/s" },
  catchUpRatio: { title: "… of bare", legend: "catch-up", unit: "share" },
  start: { title: "start to first change", legend: "start to first change", unit: "ms" },
  all: { title: "start to last change", legend: "start to last change", unit: "ms" },
  idleCpu: { title: "idle CPU per node", legend: "idle CPU", unit: "share of a core" },
  resident: { title: "resident memory per node", legend: "resident memory", unit: "MB" },
  bareP50: { title: "bare SQLite commit, p50", legend: "bare SQLite, p50", unit: "ms" },
  bareP99: { title: "p99", legend: "bare SQLite, p99", unit: "ms" },
  bareMax: { title: "max", legend: "bare SQLite, max", unit: "ms" },
  commitP50: { title: "commit with replication, p50", legend: "with Marmot, p50", unit: "ms" },
  commitP99: { title: "p99", legend: "with Marmot, p99", unit: "ms" },
  commitMax: { title: "max", legend: "with Marmot, max", unit: "ms" },
  waitP99: { title: "of which lock wait, p99", legend: "lock wait, p99", unit: "ms" },
  waitMax: { title: "max", legend: "lock wait, max", unit: "ms" },
  busy: { title: "lock upgrades failing with SQLITE_BUSY", legend: "SQLITE_BUSY", unit: "share" },
  fileSize: { title: "file size", legend: "file size", unit: "GB" },
  copied: { title: "cp", legend: "cp", unit: "s" },
  snapshot: { title: "snapshot", legend: "snapshot", unit: "s" },
  restored: { title: "restore", legend: "restore", unit: "s" },
  joined: { title: "new node join", legend: "join", unit: "s" },
  snapshotMemory: { title: "snapshot memory", legend: "snapshot memory", unit: "MB" },
  wal: { title: "peak WAL size", legend: "WAL", unit: "MB" },
} as const satisfies Record<string, FigureKind>;

export type FigureName = keyof typeof FIGURES;

/** The resources that one round used. */
export interface Cost {
  /** CPU seconds per 1,000 rows, by process. */
  readonly cpu: Readonly<Record<string, number>>;
  /** The bytes that the broker received from all nodes, per 1,000 rows. */
  readonly bytesIn: number;
  /** The bytes that the broker sent to all nodes, per 1,000 rows. */
  readonly bytesOut: number;
  /** Peak memory in MB, by process. */
  readonly peakMemory: Readonly<Record<string, number>>;
  /** The average number of cores that unrelated processes used during the round. */
  readonly foreignCores: number;
}

export interface Result {
  readonly scenario: string;
  readonly system: string;
  /** Distinguishes this result from the scenario's other results, for example "transactions of 100". */
  readonly variant: string;
  readonly rows: number;
  /** The values of each figure, across all rounds. */
  readonly figures: Readonly<Partial<Record<FigureName, readonly number[]>>>;
  readonly costs: readonly Cost[];
  /** The error message of each failed round. */
  readonly failures: readonly string[];
}

/** Accumulates a result while its rounds run. */
export class Measurement implements Result {
  readonly figures: Partial<Record<FigureName, number[]>> = {};
  readonly costs: Cost[] = [];
  readonly failures: string[] = [];

  constructor(
    readonly scenario: string,
    readonly system: string,
    readonly variant: string,
    readonly rows: number,
  ) {}

  add(figures: Readonly<Partial<Record<FigureName, number>>>): void {
    for (const [name, value] of Object.entries(figures)) (this.figures[name as FigureName] ??= []).push(value);
  }
}

export function median(values: readonly number[]): number {
  const sorted = [...values].sort((a, b) => a - b);
  const middle = sorted.length >> 1;
  if (sorted.length % 2 === 1) return sorted[middle] ?? NaN;
  return ((sorted[middle - 1] ?? NaN) + (sorted[middle] ?? NaN)) / 2;
}

export function quantile(values: readonly number[], share: number): number {
  const sorted = [...values].sort((a, b) => a - b);
  return sorted[Math.min(sorted.length - 1, Math.floor(sorted.length * share))] ?? NaN;
}
