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
  wholeRows: { title: "with --merge row", unit: "rows/s" },
  mergeShare: { title: "by column relative to by row", unit: "share" },
  mergeBudget: { title: "budget", unit: "share" },
  otherBlobsShare: { title: "relative to other blobs", unit: "share" },
  lag: { title: "lag when the writer stops", unit: "ms" },
  syncP50: { title: "disk fsync, p50", unit: "ms" },
  syncP99: { title: "p99", unit: "ms" },
  answerP50: { title: "broker publish round trip, p50", unit: "ms" },
  answerP99: { title: "p99", unit: "ms" },
  resumed: { title: "time to resume", unit: "ms" },
  duration: { title: "duration", unit: "ms" },
  durationPerRow: { title: "per row", unit: "µs" },
  durationFactor: { title: "… of the time to start the cluster", unit: "share" },
  visibleP50: { title: "commit to visible, p50", unit: "ms" },
  visibleP99: { title: "p99", unit: "ms" },
  visibleMax: { title: "max", unit: "ms" },
  restartedP99: { title: "p99 after a restart", unit: "ms" },
  latencyFactor: { title: "p50 relative to no readers", unit: "share" },
  deliveryP50: { title: "three brokers alone, p50", unit: "ms" },
  deliveryFactor: { title: "p50 relative to the brokers alone", unit: "share" },
  cpuPerRow: { title: "CPU per row, all nodes and brokers", unit: "ms" },
  brokerCpuPerRow: { title: "three brokers alone", unit: "ms" },
  cpuFactor: { title: "CPU relative to the brokers alone", unit: "share" },
  catchUpShare: { title: "catch-up relative to no readers", unit: "share" },
  pause: { title: "pause, median", unit: "ms" },
  pauseMax: { title: "max", unit: "ms" },
  failedRequests: { title: "most in one event", unit: "errors" },
  catchUp: { title: "catch-up throughput", unit: "rows/s" },
  catchUpRatio: { title: "… of bare", unit: "share" },
  start: { title: "start to first change", unit: "ms" },
  all: { title: "start to last change", unit: "ms" },
  idleCpu: { title: "idle CPU per node", unit: "share of a core" },
  brokerIdleCpu: { title: "a broker alone", unit: "share of a core" },
  resident: { title: "resident memory per node", unit: "MB" },
  fewTablesResident: { title: "… with 3 tables", unit: "MB" },
  joinPeak: { title: "peak in a join or a snapshot", unit: "MB" },
  loadPeak: { title: "… or under load", unit: "MB" },
  saturatedReads: { title: "saturated reads relative to one file", unit: "share" },
  tablesLatencyFactor: { title: "p50 relative to 3 tables", unit: "times" },
  tablesCpuFactor: { title: "CPU under writes relative to 3 tables", unit: "times" },
  tablesIdleFactor: { title: "idle CPU relative to 3 tables", unit: "times" },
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
  storeSpace: { title: "peak store size relative to the database", unit: "times" },
  history: { title: "shortest history", unit: "h" },
  commitTrips: { title: "commit to visible", unit: "round trips" },
  restartTrips: { title: "restart to visible", unit: "round trips" },
  nodesTrips: { title: "nodes", unit: "round trips" },
  waitTrips: { title: "wait --nodes all", unit: "round trips" },
  verifyTrips: { title: "verify, per 1,000 rows", unit: "round trips" },
  idleEdgeTraffic: { title: "idle edge node", unit: "MB/h" },
  idleBrokerTraffic: { title: "idle broker node", unit: "MB/h" },
  updateTraffic: { title: "small update of a large row", unit: "KB" },
  wal: { title: "peak WAL size", unit: "MB" },
  addedP50: { title: "added read latency, p50", unit: "ms" },
  haproxyAddedP50: { title: "with HAProxy", unit: "ms" },
  loadedP99: { title: "read p99 during a bulk load", unit: "ms" },
  haproxyLoadedP99: { title: "with HAProxy", unit: "ms" },
  readRate: { title: "reads", unit: "requests/s" },
  haproxyShare: { title: "relative to HAProxy", unit: "share" },
  minimalReadCpu: { title: "CPU per read, minimal proxy", unit: "µs" },
  readCpu: { title: "Marmot", unit: "µs" },
  readFactor: { title: "relative to the minimal proxy", unit: "times" },
  cookieReadFactor: { title: "with a cookie", unit: "times" },
  busyReadFactor: { title: "beside ten writes a second", unit: "times" },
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
  occasionalP50: { title: "one every 400 ms", unit: "ms" },
  besideLoginsP50: { title: "beside two logins", unit: "ms" },
  siteRate: { title: "48 clients", unit: "requests/s" },
  slowRate: { title: "12 clients, 100 ms handlers", unit: "requests/s" },
  writeFactor: { title: "one client, relative to the minimal lease", unit: "times" },
  siteRateShare: { title: "48 clients, relative to it", unit: "share" },
  slowRateShare: { title: "100 ms handlers, relative to one machine", unit: "share" },
  readP50: { title: "one client's reads, p50", unit: "ms" },
  alonePageCpu: { title: "CPU per page, application alone", unit: "ms" },
  pageCpu: { title: "on a node", unit: "ms" },
  marmotPageCpu: { title: "of which Marmot", unit: "ms" },
  pageFactor: { title: "relative to the application alone", unit: "times" },
  alonePageRate: { title: "application alone", unit: "requests/s" },
  oneNode: { title: "one node", unit: "times" },
  threeNodes: { title: "three nodes", unit: "times" },
  fiveNodes: { title: "five nodes", unit: "times" },
  fourDatabases: { title: "a write to one of four databases", unit: "times" },
  databaseCpu: { title: "each additional idle database", unit: "share of a core" },
  databaseMemory: { title: "its memory", unit: "MB" },
  indexAppend: { title: "added by an append to the index", unit: "ms" },
  indexUntouched: { title: "to other writes", unit: "ms" },
  manyFilesUpload: { title: "an upload next to many files", unit: "times" },
  manyFilesStart: { title: "added to the start", unit: "ms" },
  largeFileMemory: { title: "added by a large file", unit: "MB" },
  largeFileTime: { title: "until it arrives", unit: "s" },
  uploadFloor: { title: "brokers alone", unit: "MB/s" },
  uploadRate: { title: "a large upload", unit: "MB/s" },
  uploadShare: { title: "relative to brokers alone", unit: "share" },
  besideUpload: { title: "longest write beside it", unit: "times" },
  holderUploadShare: { title: "on the holder, relative to brokers alone", unit: "share" },
  besideHolderUpload: { title: "longest write beside an upload on the holder", unit: "times" },
  uploadDisk: { title: "disk per node", unit: "times" },
  appendDisk: { title: "for appended chunks", unit: "times" },
  renameDisk: { title: "for a renamed folder", unit: "MB" },
  snapshotsDisk: { title: "eight snapshots", unit: "times" },
  importTime: { title: "importing small files", unit: "s" },
  joinMemory: { title: "memory of a joining node", unit: "MB" },
  rollbackMemory: { title: "of a rollback", unit: "MB" },
  bareMigration: { title: "bare SQLite", unit: "s" },
  lockTime: { title: "marmot lock", unit: "s" },
  migrated: { title: "until all nodes have it", unit: "s" },
  migratedFactor: { title: "relative to bare", unit: "times" },
  longestWrite: { title: "longest write", unit: "s" },
  longestRead: { title: "longest read", unit: "s" },
  visitorErrors: { title: "failed requests", unit: "errors" },
  migrationMemory: { title: "peak memory of a node and its broker", unit: "MB" },
  diskGrowth: { title: "peak disk growth relative to the database", unit: "share" },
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
