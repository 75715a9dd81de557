/** Defines benchmark results: the figures measured in each round and the resources used. */
import type { BenchmarkEnvironment } from "./environment.ts";

interface FigureDefinition {
  /** The column heading. Abbreviated headings, such as "p99", continue the previous column's heading. */
  readonly title: string;
  readonly unit: string;
}

/** The heading and unit of each figure, in column order. The keys are stored in docs/benchmarks/*.json. */
export const FIGURES = {
  bare: { title: "bare SQLite", unit: "rows/s" },
  captured: { title: "with capture, Marmot stopped", unit: "rows/s" },
  capturedRatio: { title: "… of bare", unit: "share" },
  replicated: { title: "with replication", unit: "rows/s" },
  replicatedRatio: { title: "… of bare", unit: "share" },
  endToEnd: { title: "end to end", unit: "rows/s" },
  endToEndRatio: { title: "… of bare", unit: "share" },
  lag: { title: "lag when the writer stops", unit: "ms" },
  syncP50: { title: "disk fsync, p50", unit: "ms" },
  syncP99: { title: "p99", unit: "ms" },
  answerP50: { title: "broker publish round trip, p50", unit: "ms" },
  answerP99: { title: "p99", unit: "ms" },
  resumed: { title: "time to resume", unit: "ms" },
  visibleP50: { title: "commit to visible, p50", unit: "ms" },
  visibleP99: { title: "p99", unit: "ms" },
  visibleMax: { title: "max", unit: "ms" },
  latencyFactor: { title: "p50 relative to no readers", unit: "share" },
  catchUpShare: { title: "catch-up relative to no readers", unit: "share" },
  catchUp: { title: "catch-up throughput", unit: "rows/s" },
  catchUpRatio: { title: "… of bare", unit: "share" },
  start: { title: "start to first change", unit: "ms" },
  all: { title: "start to last change", unit: "ms" },
  idleCpu: { title: "idle CPU per node", unit: "share of a core" },
  resident: { title: "resident memory per node", unit: "MB" },
  bareConnect: { title: "bare SQLite connection and query", unit: "ms" },
  connect: { title: "with Marmot's triggers", unit: "ms" },
  connectFactor: { title: "relative to bare", unit: "times" },
  bareP50: { title: "bare SQLite commit, p50", unit: "ms" },
  bareP99: { title: "p99", unit: "ms" },
  bareMax: { title: "max", unit: "ms" },
  commitP50: { title: "commit with replication, p50", unit: "ms" },
  commitP99: { title: "p99", unit: "ms" },
  commitMax: { title: "max", unit: "ms" },
  waitP99: { title: "of which lock wait, p99", unit: "ms" },
  waitMax: { title: "max", unit: "ms" },
  busy: { title: "lock upgrades failing with SQLITE_BUSY", unit: "share" },
  oneFileBusy: { title: "on one file", unit: "share" },
  lostIncrements: { title: "lost increments", unit: "share" },
  pageShare: { title: "pages relative to one file", unit: "share" },
  fileSize: { title: "file size", unit: "GB" },
  copied: { title: "cp", unit: "s" },
  snapshot: { title: "snapshot", unit: "s" },
  restored: { title: "restore", unit: "s" },
  joined: { title: "new node join", unit: "s" },
  snapshotMemory: { title: "snapshot memory", unit: "MB" },
  stepTime: { title: "time", unit: "s" },
  referenceTime: { title: "reference", unit: "s" },
  stepFactor: { title: "relative to it", unit: "times" },
  usualCpu: { title: "CPU time at the usual size", unit: "s" },
  tenfoldCpu: { title: "at ten times that", unit: "s" },
  growth: { title: "ratio", unit: "times" },
  stepMemory: { title: "private memory", unit: "MB" },
  writeCpu: { title: "CPU per node", unit: "share of a core" },
  laterSnapshots: { title: "snapshots", unit: "count" },
  joinPeak: { title: "private memory, join", unit: "MB" },
  servePeak: { title: "serving", unit: "MB" },
  migrationPeak: { title: "migration", unit: "MB" },
  restorePeak: { title: "restore", unit: "MB" },
  resyncPeak: { title: "resync", unit: "MB" },
  uploadPeak: { title: "upload", unit: "MB" },
  commandPeak: { title: "commands", unit: "MB" },
  wal: { title: "peak WAL size", unit: "MB" },
  aloneRate: { title: "writes, application alone", unit: "requests/s" },
  writeRate: { title: "through the proxies", unit: "requests/s" },
  slowestShare: { title: "share of the slowest node", unit: "share" },
  aloneP50: { title: "one write, application alone, p50", unit: "ms" },
  heldP50: { title: "on the lease holder", unit: "ms" },
  handoverP50: { title: "on another node", unit: "ms" },
  heldTrips: { title: "one write, on the lease holder", unit: "round trips" },
  handoverTrips: { title: "on each node in turn", unit: "round trips" },
  takeoverTrips: { title: "right after a series on another node", unit: "round trips" },
  idleMessages: { title: "added to the stream when idle", unit: "messages" },
  consecutiveP50: { title: "one client's writes, p50", unit: "ms" },
  siteRate: { title: "48 clients", unit: "requests/s" },
  readP50: { title: "one client's reads, p50", unit: "ms" },
  roundTrip: { title: "measured round trip", unit: "ms" },
  bestTrips: { title: "one client, best node", unit: "round trips" },
  worstTrips: { title: "worst node", unit: "round trips" },
  occasionalTrips: { title: "a write every two seconds", unit: "round trips" },
  visitorTrips: { title: "twelve visitors", unit: "round trips" },
  visitorRate: { title: "their writes", unit: "requests/s" },
  batchRate: { title: "end to end, transactions of 100", unit: "rows/s" },
  singleRate: { title: "single rows", unit: "rows/s" },
  alonePageRate: { title: "application alone", unit: "requests/s" },
  threeNodes: { title: "three nodes", unit: "times" },
  nodeShare: { title: "each of them", unit: "share" },
  idleLoss: { title: "CPU time lost to idle work", unit: "share" },
  readLoss: { title: "to reads", unit: "share" },
  writeLoss: { title: "to writes", unit: "share" },
  totalLoss: { title: "in total", unit: "share" },
  readCpuTime: { title: "per read", unit: "ms" },
  writeCpuTime: { title: "per write", unit: "ms" },
  deviceDisk: { title: "per day, device's disk", unit: "MB" },
  serverDisk: { title: "server's disk", unit: "MB" },
  deviceLink: { title: "device's link", unit: "MB" },
  deviceJoins: { title: "one device's link, joins of the others", unit: "KB" },
  deviceOutage: { title: "outage", unit: "KB" },
  deviceVerify: { title: "verification", unit: "KB" },
  serverJoins: { title: "server's link, all joins", unit: "MB" },
  serverOutage: { title: "outage", unit: "MB" },
  serverVerify: { title: "verification", unit: "MB" },
} as const satisfies Record<string, FigureDefinition>;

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

/** The results of one scenario and the environment that they were measured in. Stored as JSON. */
export interface Report extends BenchmarkEnvironment {
  readonly scenario: string;
  readonly about: string;
  readonly rounds: number;
  readonly quick: boolean;
  readonly results: readonly Result[];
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
