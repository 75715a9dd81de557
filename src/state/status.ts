/** Writes a running node's status file, and reads and formats the report that `marmot status` prints. */
import { statSync } from "node:fs";
import { join } from "node:path";
import { readReportFile } from "../runtime/files.ts";
import { isPublishingMigration, listUnrepairedTables } from "../sqlite/metadata/pending_migration.ts";
import { findDatabase, isRunning, type NodePlace, readStartupStep, toCommandError } from "./data_directory.ts";
import {
  type Condition,
  type EventCount,
  isBrokerOutage,
  msSince,
  type Problem,
  type Problems,
} from "../core/problems.ts";
import type { Database } from "../core/database_interface.ts";
import { EXIT, MarmotError } from "../core/errors.ts";
import { formatBytes, formatCommand, formatCount, joinLines, SHORT_ID_LENGTH } from "../core/format.ts";
import { describeEvent } from "../core/events.ts";
import { BUSY_TIMEOUT_MS, sqliteProblem } from "../sqlite/driver/connection.ts";
import { readNextIds } from "../sqlite/metadata/id_partitions.ts";
import { hasInternalTables, LAST_RESTORE_TEST_KEY, readMetadata } from "../sqlite/catalog/internal_tables.ts";
import { SCHEMA_MODE_METADATA_KEY } from "../sqlite/metadata/restored_settings.ts";
import { type ParkedTable, readParkedTables } from "../sqlite/metadata/parked_changes.ts";
import {
  countConflicts,
  countDroppedConflicts,
  countRenumberedRows,
  countUnresolvedConflicts,
  losesRecord,
  type RenumberedTable,
} from "../sqlite/metadata/conflicts.ts";
import { ConflictScanCache } from "../sqlite/metadata/conflict_scan_cache.ts";
import { readCursors } from "../sqlite/metadata/cursors.ts";
import { countPending } from "../sqlite/changelog/change_log.ts";
import { isReadOnlyReplica } from "../sqlite/changelog/read_only_triggers.ts";
import { PendingCounts } from "../sqlite/changelog/pending_counts.ts";
import type { LeaseUse } from "../core/write_lease_interface.ts";
import { fold } from "../sqlite/driver/quote.ts";
import { describeBacklog, type FileBacklog, readBacklogReport } from "./file_backlog.ts";
import { COMMIT_WAITS, type CommitWaitReason } from "./commit_request.ts";
import { type Fault, formatFault, listFaults } from "./faults.ts";
import { findFullDisk } from "./full_disk.ts";
import { formatPosition } from "../core/position.ts";
import { readPosition } from "./position.ts";
import { PROXY_OUTCOMES, type ProxyReport, type ProxyStatus } from "../core/proxy_report.ts";
import { completeMessage } from "./remedies.ts";
import { readProxyReport } from "./proxy_report_file.ts";
import { type LastVerified, readVerifyFile } from "./verify_report.ts";
import { writeFileAtomic } from "../runtime/atomic_file.ts";
import { isAlone } from "./alone_marker.ts";
import { BACKUP_STOP_REASONS, type BackupStop, findBackupStop, readBackupFile, type StoreName } from "./backup_file.ts";
import { readBrokerWait } from "./broker_wait.ts";
import { readForReport, readOnNewConnection } from "./report_connection.ts";
import { readRedundancy, type Redundancy } from "./redundancy_file.ts";
import { listRemoteOverflows, readOverflowSummary, type RemoteOverflow } from "../sqlite/metadata/overflow_summary.ts";
import { listCopies, listSetAside } from "./set_aside.ts";
import { sendRequest } from "../runtime/request_file.ts";
import { type ContestedColumn, readContestedColumns } from "../sqlite/metadata/contested_columns.ts";
import { includeDebts } from "../sqlite/changelog/sum_debts.ts";

/** The replication progress of one shard. */
export interface ShardStatus {
  readonly stream: string;
  /** The last applied stream sequence. */
  readonly cursor: number;
  /** The last stream sequence known to this node, which queries the stream periodically. */
  readonly end: number;
  readonly publisher: string;
  /** The reason the shard has stopped, or null if it has not. */
  readonly stopped: string | null;
  /** The age of the oldest message that this node has received but not applied, or 0 if there is none. */
  readonly behindSeconds?: number;
  /** The number of its own messages after the cursor that the node applies once the application pauses, if any. */
  readonly postponed?: number;
  /** The size of the stream as of the last query. */
  readonly bytes?: number;
  /** The size limit of the stream, or -1 if it is unlimited. */
  readonly maxBytes?: number;
}

/** The write lease, as one node sees it. The totals count since that node started. */
export interface LeaseStatus {
  /** The ID of the node that holds the lease, and what for. Both are null if the lease is free. */
  readonly holder: string | null;
  readonly use: LeaseUse | null;
  /** The IDs of the nodes that wait for it, in order. */
  readonly queue: readonly string[];
  /** The number of requests and commands that wait on this node. */
  readonly waiting: number;
  /** How many have run under the lease on this node, and how long they waited for it in total. */
  readonly acquired: number;
  readonly waitSeconds: number;
  readonly rewinds: number;
  /** True from a revocation until the unconfirmed writes have been discarded and their rows restored. */
  readonly rewinding: boolean;
  /** Commits while no leased work ran on this node. Commits in quick succession count as one. */
  readonly writesOutside: number;
}

/** A migration that is being copied, as one node sees it. */
export interface MigrationStatus {
  /** The ID of the node that has run it. */
  readonly node: string;
  readonly phase: "waiting" | "exporting" | "transferring" | "applying" | "blocked";
  /** The size of the compressed image and of the part that has arrived. Both are 0 before the transfer. */
  readonly bytes: number;
  readonly totalBytes: number;
  /** The time since this node has seen the announcement. Since version 0.13. */
  readonly seconds?: number;
  /** What this node is doing with a large image, in words. */
  readonly step?: string;
}

/** The status of a running node. It is also written to status.json in the data directory. */
export interface NodeStatus {
  readonly id: string;
  readonly pid: number;
  readonly connected: boolean;
  readonly broker: string | null;
  readonly shards: readonly ShardStatus[];
  /** The reasons the whole node has stopped replicating, such as a full disk. */
  readonly stops: readonly string[];
  readonly parked: readonly ParkedTable[];
  readonly excluded: readonly { readonly name: string; readonly reason: string }[];
  /** Active problems, including warnings that do not block replication yet. */
  readonly problems?: readonly Problem[];
  /** Present with --broker never. It is true until the node has been offline for half of the retention. */
  readonly mayBeOffline?: boolean | undefined;
  /** Event counts since the node started, such as how often capture was resumed for a table. */
  readonly events?: readonly EventCount[];
  /** Row counts since the node started. Tables without traffic are omitted. */
  readonly rows?: readonly TableTraffic[];
  /** How often the node has waited for another process's database lock since it started, and the total wait time. */
  readonly locks?: { readonly waits: number; readonly ms: number };
  /** True if the node has stopped waiting for the application's transactions, because they only read. */
  readonly onlyReaders?: boolean;
  /** Set while a command of `marmot lock` runs, and one transaction has kept the write lock for over a second. */
  readonly lockedByCommand?: true;
  /** Absent if the cluster has never used the write lease. */
  readonly lease?: LeaseStatus;
  readonly migration?: MigrationStatus;
  /** Present while received messages wait for Marmot's next commit. */
  readonly commitWait?: CommitWaitReason;
  /** True if the node that wrote this status has stopped. A newly started process has not yet replaced the status. */
  readonly ended?: boolean;
}

export interface TableTraffic {
  readonly table: string;
  /** The number of rows from other nodes that were applied on this node. */
  readonly in: number;
  /** The number of rows from this node that the cluster has accepted. */
  readonly out: number;
}

/** The status of a database, combined from the database and its status file. `marmot status --json` prints it. */
export interface StatusReport extends Omit<NodeStatus, "id" | "pid" | "onlyReaders" | "lockedByCommand" | "ended"> {
  readonly db: string;
  readonly running: boolean;
  /** What a running node is doing or waiting for. Present only until it captures changes. */
  readonly starting?: string;
  /** The node ID, or undefined if the database has never been replicated. */
  readonly node: string | undefined;
  /** True if the database rejects local writes because of --read-only, which it also does while Marmot is stopped. */
  readonly readOnly?: boolean;
  /** Present while Marmot runs and its cluster has no other node. */
  readonly alone?: true;
  /** Why a running node that has just joined fails its readiness probe, although it replicates. */
  readonly brokerWait?: string;
  /** Absent unless the node runs and knows the state of its brokers. */
  readonly redundancy?: Redundancy;
  /** The number of entries per table that have not been read back from the stream. */
  readonly pending: readonly { readonly table: string; readonly entries: number }[];
  /** Tables whose next ID has reached at least half of the signed 32-bit integer range. */
  readonly largeIds?: readonly { readonly table: string; readonly next: number }[];
  readonly conflicts?: ConflictCounts;
  /** Absent if there are none. */
  readonly contested?: readonly ContestedColumn[];
  /** The files and folders in which Marmot has kept replaced rows. Absent if there are none. */
  readonly copies?: readonly string[];
  /** The time up to which `backupStore` has every change, as far as this node knows, in ISO 8601 format. */
  readonly restorableUntil?: string | undefined;
  /** This node's store or, if it has none, the one that the cluster's backup is in. */
  readonly backupStore?: StoreName;
  /** Present while Marmot runs, and the backup does not receive new changes. */
  readonly backupStop?: BackupStop;
  /** The time of the last restore test that recovered all writes made before it, in ISO 8601 format. */
  readonly restored?: string | undefined;
  /** The time and result of the last completed verification. */
  readonly verified?: LastVerified | undefined;
  /** What is wrong with the node, worst first. */
  readonly faults?: readonly Fault[];
  /** The tables with a capture gap whose repair has not ended. Absent if there are none. */
  readonly unrepaired?: readonly string[];
  /** Absent while Marmot is not running, and if the cluster has never used the write lease. */
  readonly lease?: LeaseStatus;
  /**
   * The position to pass to `marmot wait` on another node. It is null while changes are pending, because they have no
   * stream sequence yet.
   */
  readonly position?: string | null;
  /** The time since the running node last wrote its status file, which it does whenever a command asks. */
  readonly silentMs?: number;
  /** Present if a proxy has used the node since its last start. */
  readonly proxy?: ProxyStatus | undefined;
  /** Present for the database of `--files`. Its unstored files also count as pending. */
  readonly files?: FileBacklog;
  /** Describes the problem while the disk is full. The node cannot update the rest of its status in that state. */
  readonly diskFull?: string | undefined;
}

/** Counts of the changes in the conflict log and the overflow file, each of which lost to another change. */
export interface ConflictCounts {
  readonly all: number;
  /** The conflicts in which two nodes inserted a row with the same ID. Included in `all`. */
  readonly sameId: number;
  /** Conflicts that versions before 0.14 have dropped because of the log's limits. Not included in `all`. */
  readonly dropped?: number;
  /** The unresolved conflicts that only another node has. Not included in `all`. */
  readonly elsewhere?: readonly RemoteOverflow[];
  /** The conflicts that have been neither restored nor dismissed. Included in `all`. */
  readonly unresolved?: number;
  /** The unresolved conflicts that removed a record, by table, most first. */
  readonly lost?: readonly { readonly table: string; readonly rows: number }[];
  readonly renumbered?: readonly RenumberedTable[];
}

/** Half of the positive range of a signed 32-bit integer. */
const LARGE_ID_THRESHOLD = 2 ** 30;

/** Cached counts for the databases that this process replicates, by path. */
const countsByPath = new Map<string, { pending: PendingCounts; conflicts: ConflictScanCache<ConflictCounts> }>();

export const STATUS_REQUEST_NAME = "status.request";

export function statusFilePath({ folder }: NodePlace): string {
  return join(folder, "status.json");
}

/** Minimum interval between writes of status.json. */
const MIN_WRITE_INTERVAL_MS = 500;

/** These fields change with every write of the application, so they reach the disk only at this interval. */
const COUNTERS = new Set(["cursor", "end", "postponed", "behindSeconds", "bytes", "rows", "locks", "commitWait"]);
const COUNTER_INTERVAL_MS = 28_000;

/** Writes a running node's status to status.json. */
export class StatusFile {
  private nextWriteAt = 0;
  private written = { text: "", state: "", at: -Infinity };
  private readonly writeFailure: Condition;

  constructor(private readonly place: NodePlace, problems: Problems) {
    const message = "cannot write the status file; will retry";
    this.writeFailure = problems.condition({ subject: "node", message, level: "warn", warnsOnly: true });
  }

  /** Writes the status if it has changed. */
  write(now: number, getStatus: () => NodeStatus): void {
    if (now < this.nextWriteAt) return;
    const status = getStatus();
    // Those who wait for a migration judge by the file's age whether the node hangs.
    if (JSON.stringify(status) === this.written.text && !status.migration && !status.lockedByCommand) return;
    this.nextWriteAt = now + MIN_WRITE_INTERVAL_MS;
    const isDue = now >= this.written.at + COUNTER_INTERVAL_MS || serializeState(status) !== this.written.state;
    if (isDue) this.writeNow(now, status);
  }

  /** A failure does not throw, because a full disk must not stop the node's other work. A later `write` retries. */
  writeNow(now: number, status: NodeStatus): void {
    const text = JSON.stringify(status);
    try {
      writeFileAtomic(statusFilePath(this.place), `${text}\n`, { sync: false });
      this.written = { text, state: serializeState(status), at: now };
      this.writeFailure.clear();
    } catch (error) {
      this.writeFailure.raise(String(error));
    }
  }

  /** Marks the status of a process that crashed as ended, so that it is not attributed to the next process. */
  markEnded(): void {
    const last = readStatusFile(this.place);
    if (last !== undefined && last.ended !== true) this.write(Infinity, () => ({ ...last, ended: true }));
  }
}

function serializeState(status: NodeStatus): string {
  const state = [status, status.migration?.bytes, Boolean(status.lease?.writesOutside)];
  return JSON.stringify(state, (key, value) => COUNTERS.has(key) || key === "writesOutside" ? undefined : value);
}

/**
 * Reads the status of a database from the database itself, and asks the running node for the rest.
 * @param busyTimeoutMs How long to wait for another process's lock. The thread is blocked during the wait.
 * @throws MarmotError if the database is missing, unreadable or locked.
 */
export async function readStatus(dbPath: string, busyTimeoutMs: number = BUSY_TIMEOUT_MS): Promise<StatusReport> {
  const mayAsk = await requestStatus(findDatabase(dbPath, false));
  const [report] = buildReport(dbPath, busyTimeoutMs, countByScanning, () => {});
  return mayAsk ? report : { ...report, silentMs: 0 };
}

/**
 * Like `readStatus`, but for frequent calls from the node's own process. It caches the counts.
 * @param current The node's current in-memory status.
 * @param readExtra Reads additional data from a replicated database on the same connection.
 */
export function readStatusInProcess<T>(
  dbPath: string,
  current: Pick<NodeStatus, "rows" | "parked" | "problems" | "mayBeOffline">,
  readExtra: (db: Database, shards: readonly ShardStatus[]) => T,
  busyTimeoutMs: number = BUSY_TIMEOUT_MS,
): [StatusReport, T | undefined] {
  const counts = countsByPath.get(dbPath) ??
    { pending: new PendingCounts(), conflicts: new ConflictScanCache(readConflictCounts) };
  countsByPath.set(dbPath, counts);
  const parked = current.parked.map((entry) => ({ ...entry, table: fold(entry.table) }));
  const sent = new Map(current.rows?.map(({ table, out }) => [fold(table), out]));
  const count = (db: Database) => ({
    pending: counts.pending.read(db, sent),
    parked,
    conflicts: counts.conflicts.read(db, performance.now()),
  });
  return buildReport(dbPath, busyTimeoutMs, count, readExtra, current);
}

/** Counts pending changes, parked changes and conflicts by scanning all of them. */
function countByScanning(db: Database): Pick<StoredStatus, "pending" | "parked" | "conflicts"> {
  return { pending: countPending(db), parked: readParkedTables(db), conflicts: readConflictCounts(db) };
}

function buildReport<T>(
  dbPath: string,
  busyTimeoutMs: number,
  count: typeof countByScanning,
  readExtra: (db: Database, shards: readonly ShardStatus[]) => T,
  current?: Pick<NodeStatus, "problems" | "mayBeOffline">,
): [StatusReport, T | undefined] {
  const place = findDatabase(dbPath, false);
  const running = isRunning(place);
  const written = readStatusFile(place);
  const last = written && current && !written.ended ? { ...written, commitWait: undefined, ...current } : written;
  const proxy = readProxyReport(place);
  const files = readBacklogReport(place.dbPath)?.files;
  // Only the node's own reports use its connection, so that an observer in its process does not affect it.
  const read = current === undefined ? readOnNewConnection : readForReport;
  const readOthers = (db: Database) => readExtra(db, last?.shards ?? []);
  const [stored, extra] = readStoredStatus(place, read, busyTimeoutMs, count, readOthers);
  const isCurrent = running && last !== undefined && last.ended !== true;
  const starting = isCurrent ? undefined : readStartupStep(place);
  const { problems, mayBeOffline } = current ?? (isCurrent ? last : {});
  const copies = listCopies(place.folder);
  const backup = readBackupFile(place);
  const backupStop = isCurrent && findBackupStop(backup, last.problems ?? []);
  const redundancy = isCurrent && last.connected && !last.problems?.some(isBrokerOutage) &&
    readRedundancy(place.folder);
  const brokerWait = isCurrent && readBrokerWait(place.folder);
  return [{
    db: place.dbPath,
    running,
    ...starting !== undefined && { starting },
    node: stored.node,
    readOnly: stored.readOnly,
    ...isCurrent && isAlone(place.folder) && { alone: true },
    ...redundancy && { redundancy },
    ...brokerWait && { brokerWait },
    connected: isCurrent && last.connected,
    broker: last?.broker ?? null,
    shards: last === undefined || (starting !== undefined && stored.node === undefined)
      ? stored.cursors.map(unknownShard)
      : last.shards.map((shard, i) => withCursor(shard, stored.cursors[i])),
    pending: addUnstored(stored.pending, files?.unstored ?? 0),
    position: files?.unstored ? null : stored.position,
    ...files && { files },
    parked: stored.parked,
    ...stored.unrepaired?.length && { unrepaired: stored.unrepaired },
    stops: last?.stops ?? [],
    excluded: last?.excluded ?? [],
    largeIds: stored.largeIds,
    conflicts: stored.conflicts,
    ...stored.contested?.length && { contested: stored.contested },
    ...copies.length > 0 && { copies },
    restorableUntil: backup?.restorableUntil,
    ...backup?.store && { backupStore: backup.store },
    ...backupStop && { backupStop },
    restored: stored.restored,
    diskFull: findFullDisk(place),
    ...proxy && { proxy },
    verified: readVerifyFile(place).last,
    problems: isCurrent ? [...last.problems ?? [], ...listSetAside(place.folder)] : [],
    faults: listFaults(place, { ...stored, problems, mayBeOffline }),
    ...mayBeOffline !== undefined && { mayBeOffline },
    events: last?.events ?? [],
    rows: last?.rows ?? [],
    locks: last?.locks ?? { waits: 0, ms: 0 },
    ...isCurrent && last.lease !== undefined && { lease: last.lease },
    ...isCurrent && last.migration !== undefined && { migration: last.migration },
    ...isCurrent && last.commitWait !== undefined && { commitWait: last.commitWait },
    silentMs: isCurrent && last.problems !== undefined && current === undefined ? readStatusAgeMs(place) : 0,
  }, extra];
}

/** Each unstored file is going to be a change of the table `files`. */
function addUnstored(pending: StatusReport["pending"], unstored: number): StatusReport["pending"] {
  if (unstored === 0) return pending;
  const logged = pending.find(({ table }) => table === "files");
  return [...pending.filter((one) => one !== logged), { table: "files", entries: unstored + (logged?.entries ?? 0) }];
}

/** Returns the time since status.json was last written. The file must exist. */
export function readStatusAgeMs(place: NodePlace): number {
  return Math.round(msSince(statSync(statusFilePath(place)).mtime));
}

/** Asks the running node to write its status file, and waits briefly. Returns false if the caller may not ask. */
export function requestStatus(place: NodePlace): Promise<boolean> {
  return sendRequest(join(place.folder, STATUS_REQUEST_NAME), () => isRunning(place) && !readStatusFile(place)?.ended);
}

/** Returns the sequence up to which the tables have all changes. The cursor can lag behind the node's own messages. */
export function getReachedSequence({ cursor, postponed = 0 }: ShardStatus): number {
  return cursor + postponed;
}

/**
 * Reads status.json. Returns undefined if it is missing or was left incomplete by a power failure, which is harmless
 * because the database is authoritative.
 */
export function readStatusFile(place: NodePlace): NodeStatus | undefined {
  return readReportFile<NodeStatus>(statusFilePath(place));
}

type StoredStatus =
  & Required<Pick<StatusReport, "node" | "readOnly" | "pending" | "parked" | "largeIds" | "conflicts" | "position">>
  & {
    readonly cursors: readonly number[];
    readonly contested?: readonly ContestedColumn[];
    readonly restored?: string | undefined;
    readonly unrepaired?: readonly string[];
    readonly hasLocalSchema?: boolean;
  };

const NEVER_REPLICATED: StoredStatus = {
  node: undefined,
  readOnly: false,
  cursors: [],
  pending: [],
  position: null,
  parked: [],
  largeIds: [],
  conflicts: { all: 0, sameId: 0, dropped: 0, unresolved: 0, lost: [] },
};

/** Reads the part of the status that is stored in the database. */
function readStoredStatus<T>(
  place: NodePlace,
  read: typeof readForReport,
  busyTimeoutMs: number,
  count: typeof countByScanning,
  readExtra: (db: Database) => T,
): [StoredStatus, T | undefined] {
  const path = place.dbPath;
  try {
    return read<[StoredStatus, T | undefined]>(path, busyTimeoutMs, (db) => {
      if (!hasInternalTables(db)) return [NEVER_REPLICATED, undefined];
      const largeIds = [...readNextIds(db)].map(([table, next]) => ({ table, next: Number(next) }))
        .filter(({ next }) => next >= LARGE_ID_THRESHOLD && Number.isSafeInteger(next));
      const { pending: entries, parked, conflicts } = count(db);
      const pending = includeDebts(db, entries);
      // Read the position after the pending counts, so that it covers every change that is no longer pending.
      const position = pending.length === 0 && !isPublishingMigration(db) ? formatPosition(readPosition(db)) : null;
      const [node, restored] = [readMetadata(db, "id"), readMetadata(db, LAST_RESTORE_TEST_KEY)];
      const stored = { node, cursors: readCursors(db), pending, position, parked, largeIds, conflicts, restored };
      const [unrepaired, contested] = [listUnrepairedTables(db), readContestedColumns(db)];
      const hasLocalSchema = readMetadata(db, SCHEMA_MODE_METADATA_KEY) !== "replicated";
      return [{ ...stored, readOnly: isReadOnlyReplica(db), unrepaired, contested, hasLocalSchema }, readExtra(db)];
    });
  } catch (error) {
    // Opening a WAL database creates its shared-memory file, and SQLite reports a failure to do so without the cause.
    const diskFull = ["input/output", "cannot open"].includes(sqliteProblem(error)) ? findFullDisk(place) : undefined;
    if (diskFull !== undefined) {
      throw new MarmotError(`Cannot use ${path}: ${diskFull}.`, EXIT.database, { cause: error });
    }
    throw toCommandError(path, error);
  }
}

function readConflictCounts(db: Database): ConflictCounts {
  const overflow = readOverflowSummary(db).counts;
  const unresolved = [...countUnresolvedConflicts(db), ...overflow];
  const elsewhere = listRemoteOverflows(db);
  const sum = (counts: typeof overflow) => counts.reduce((total, { count }) => total + count, 0);
  const lost = Map.groupBy(unresolved.filter(({ kind }) => losesRecord(kind)), ({ table }) => table);
  return {
    all: countConflicts(db) + sum(overflow),
    sameId: countConflicts(db, "insert/insert") + sum(overflow.filter(({ kind }) => kind === "insert/insert")),
    dropped: countDroppedConflicts(db),
    ...elsewhere.length > 0 && { elsewhere },
    unresolved: sum(unresolved),
    lost: [...lost].map(([table, counts]) => ({ table, rows: sum(counts) })).sort((a, b) => b.rows - a.rows),
    ...unresolved.some(({ kind }) => kind === "renumbered") && { renumbered: countRenumberedRows(db) },
  };
}

function unknownShard(cursor: number): ShardStatus {
  return { stream: "", cursor, end: cursor, publisher: "stopped", stopped: null };
}

function withCursor(shard: ShardStatus, cursor: number | undefined): ShardStatus {
  const applied = cursor ?? shard.cursor;
  return { ...shard, cursor: applied, end: Math.max(applied, shard.end) };
}

export function describeUnlistedConflicts(
  { dropped, elsewhere = [] }: Pick<ConflictCounts, "dropped" | "elsewhere">,
): string[] {
  return [
    ...elsewhere.map(({ node, entries }) =>
      `${entries} more on node ${
        node.slice(0, SHORT_ID_LENGTH)
      }, which found the conflict log full; run \`marmot conflicts DATABASE\` there`
    ),
    ...dropped ? [`${dropped} that a version before 0.14 dropped from a full conflict log`] : [],
  ];
}

/**
 * Formats a report as the text that `marmot status` prints.
 * @param main the report of the site's main database, whose process, broker, lease and problems are not repeated
 */
export function formatStatus(report: StatusReport, main?: StatusReport): string {
  const { faults = [], events = [] } = report;
  const target = { dbPath: report.db };
  const lines = [
    ...formatIdentityLines(report),
    ...formatProcessLines(report).filter((line) => main === undefined || !formatProcessLines(main).includes(line)),
  ];
  if (report.starting === undefined) lines.push(...formatShardLines(report));
  const total = report.pending.reduce((sum, { entries }) => sum + entries, 0);
  const tables = report.pending.map(({ table, entries }) => `${table} ${entries}`).join(", ");
  lines.push(`pending    ${total}${total === 0 ? "" : ` (${tables})`}`);
  if (report.files !== undefined) lines.push(`uploads    ${describeBacklog(report.files)}`);
  if (report.position) lines.push(`position   ${report.position} (for marmot wait on another node)`);
  if (report.commitWait) lines.push(`commit     waits for ${COMMIT_WAITS[report.commitWait]}`);
  if (report.migration) lines.push(`migration  ${describeMigration(report.migration)}`);
  if (report.lease && !main) lines.push(`lease      ${describeLease(report.lease, report.node)}`);
  if (report.running && report.proxy !== undefined) lines.push(`proxy      ${describeRequests(report.proxy)}`);
  for (const { rule, share } of report.running ? report.proxy?.autoRoutes ?? [] : []) {
    lines.push(`route      ${rule} gets the lease: ${Math.round(100 * share)}% of this node's reads`);
  }
  if (report.running && report.proxy?.forwarded !== undefined) {
    const { sent, received } = report.proxy.forwarded;
    lines.push(`forwarded  requests: ${sent} to other nodes, ${received} from other nodes`);
  }
  for (const { table, changes } of report.parked) lines.push(`parked     ${table}: ${formatCount(changes, "change")}`);
  for (const copy of report.copies ?? []) lines.push(`copy       ${copy}: delete it once you need nothing from it`);
  for (const { table, next } of report.largeIds ?? []) {
    lines.push(
      `ids        ${table}: next ID is ${next}; clients that use 32-bit integers cannot read IDs above ${2 ** 31 - 1}`,
    );
  }
  for (const reason of report.running ? [] : report.stops) lines.push(`stopped    ${completeMessage(reason, target)}`);
  const own = faults.filter(({ name, cause }) => name || !main?.faults?.some((one) => one.cause === cause));
  for (const [code, group] of Map.groupBy(own, ({ code }) => code)) {
    for (const one of group) lines.push(`problem    ${formatFault(one)}${one.since ? ` (since ${one.since})` : ""}`);
    for (const remedy of new Set(group.map((one) => one.remedy))) lines.push(`remedy     ${code}: ${remedy}`);
  }
  lines.push(...main === undefined ? formatClusterLine(report) : [], ...formatConsistencyLines(report));
  for (const { event, times, last } of events) {
    lines.push(`event      ${completeMessage(describeEvent(event), target)} (count ${times}, last at ${last})`);
  }
  for (const { name, reason } of report.excluded) lines.push(`excluded   ${name}: ${completeMessage(reason, target)}`);
  return joinLines(lines);
}

/** Counts the messages that the node knows of, and whose changes its tables lack. */
export function countUnapplied({ shards }: Pick<StatusReport, "shards">): number {
  return shards.reduce((total, shard) => total + Math.max(0, shard.end - getReachedSequence(shard)), 0);
}

/** A node without a connection cannot know that it has everything. */
function formatShardLines(report: StatusReport): string[] {
  const unapplied = countUnapplied(report);
  const seconds = Math.max(0, ...report.shards.map(({ behindSeconds = 0 }) => behindSeconds));
  const age = seconds === 0 ? "" : `, ${seconds} s`;
  return [
    ...report.connected || unapplied > 0 ? [`behind     ${formatCount(unapplied, "message")}${age}`] : [],
    ...report.shards.flatMap(({ stream, stopped }) => stopped === null ? [] : `stopped    ${stream}: ${stopped}`),
  ];
}

function formatIdentityLines(report: StatusReport): string[] {
  return [
    `database   ${report.db}`,
    `node       ${report.node ?? (report.starting ? "no ID yet" : "never replicated")}`,
    ...report.readOnly ? ["mode       read-only replica"] : [],
  ];
}

/** Says whether the cluster can lose a machine, which only a running node knows. */
export function formatClusterLine({ alone, redundancy, problems, mayBeOffline }: StatusReport): string[] {
  if (alone) return ["cluster    1 node: this node is alone, so no other node has its rows"];
  const outage = problems?.find(isBrokerOutage);
  if (outage && mayBeOffline) return [`cluster    offline since ${outage.since}: ${outage.reason}`];
  if (outage) return ["cluster    the broker is unavailable, so this node does not replicate"];
  return redundancy === undefined ? [] : [`cluster    ${redundancy.description}`];
}

/** Says whether there is a current backup, and in which store. */
export function formatBackupLine(report: StatusReport): string[] {
  const { running, starting, restorableUntil, backupStop, backupStore } = report;
  if (restorableUntil === undefined && (!running || starting !== undefined)) return [];
  const reach = restorableUntil === undefined ? "no continuous backup" : `can restore up to ${restorableUntil}`;
  const stop = backupStop ? `; not current, because ${BACKUP_STOP_REASONS[backupStop.cause]}` : "";
  if (backupStore === undefined) return [`backup     ${reach}${stop}`];
  const { address = "that of another node", id } = backupStore;
  return [`backup     ${reach}${stop}`, `store      ${address}${id === undefined ? "" : ` (ID ${id})`}`];
}

function formatProcessLines(report: StatusReport): string[] {
  if (report.starting !== undefined) return [`marmot     starting: ${report.starting}`];
  return [
    `marmot     ${report.running ? "running" : "not running"}`,
    `broker     ${report.broker ?? "unknown"}${report.running ? ` (${describeConnection(report)})` : ""}`,
    ...report.brokerWait ? [`unready    ${report.brokerWait}`] : [],
  ];
}

/** Names the operation because of which `connected` is false even if the broker is reachable. */
export function findPause({ lease, problems = [] }: Pick<StatusReport, "lease" | "problems">): string | undefined {
  if (problems.some(({ subject, stands }) => subject === "broker" && stands)) return undefined;
  if (lease?.rewinding) return "rewind";
  return problems.some(({ code }) => code === "no_donor") ? "resync" : undefined;
}

/** A node stays connected to a broker that has lost its quorum or its hub, although nothing can be published. */
function describeConnection(report: StatusReport): string {
  const { connected, problems = [] } = report;
  if (!connected) return findPause(report) ? `paused for the ${findPause(report)}` : "unreachable";
  return problems.some(isBrokerOutage) ? "unavailable" : "connected";
}

/** Returns the site's one lease. The main database comes first, and the others only follow its holder. */
export function combineLeases(reports: readonly Pick<StatusReport, "lease">[]): LeaseStatus | undefined {
  const leases = reports.flatMap(({ lease }) => lease ?? []);
  return leases[0] && {
    ...leases[0],
    rewinds: Math.max(...leases.map(({ rewinds }) => rewinds)),
    rewinding: leases.some(({ rewinding }) => rewinding),
    writesOutside: leases.reduce((sum, { writesOutside }) => sum + writesOutside, 0),
  };
}

/** Lists the reasons why the node, or one of its shards or tables, is not replicating. */
export function listStops({ stops, shards, parked }: Pick<NodeStatus, "stops" | "shards" | "parked">): string[] {
  return [
    ...stops,
    ...shards.flatMap(({ stream, stopped }) => stopped === null ? [] : [`${stream}: ${stopped}`]),
    ...parked.map(({ table, reason }) => `${table}: ${reason}`),
  ];
}

export function describeMigration({ node, phase, bytes, totalBytes, seconds, step }: MigrationStatus): string {
  const amount = phase === "transferring" ? `, ${formatBytes(bytes)} of ${formatBytes(totalBytes)}` : "";
  const elapsed = seconds ? `, began ${seconds} s ago` : "";
  return `from node ${node.slice(0, SHORT_ID_LENGTH)}: ${phase}${step ? ` (${step})` : ""}${amount}${elapsed}`;
}

/** Summarizes the write lease in one line. */
function describeLease(lease: LeaseStatus, node: string | undefined): string {
  const { holder, use, queue, acquired, waitSeconds, rewinds, writesOutside } = lease;
  const name = holder === node ? "this node" : `node ${holder?.slice(0, SHORT_ID_LENGTH)}`;
  const averageMs = Math.round(1_000 * waitSeconds / acquired);
  return [
    holder === null ? "free" : `held by ${name} (${use})`,
    ...queue.length > 0 ? [`${formatCount(queue.length, "node")} waiting`] : [],
    ...acquired > 0 ? [`acquired ${formatCount(acquired, "time")} here, after ${averageMs} ms on average`] : [],
    ...rewinds > 0 ? [formatCount(rewinds, "rewind")] : [],
    ...writesOutside > 0 ? [`${formatCount(writesOutside, "write")} outside the lease`] : [],
  ].join("; ");
}

/** Formats the status lines for conflicts, the last restore test and the last comparison of the nodes. */
function formatConsistencyLines(report: StatusReport): string[] {
  const { conflicts } = report;
  const lines: string[] = [];
  const unresolved = conflicts?.unresolved ?? conflicts?.all ?? 0;
  if (unresolved > 0) {
    const lost = conflicts?.lost?.reduce((sum, { rows }) => sum + rows, 0) ?? 0;
    const cause = "a row lost its ID or UNIQUE value to another row, or did not fit a migration";
    const losses = lost === 0 ? "" : `; in ${lost} of them, ${cause}`;
    lines.push(
      `conflicts  ${unresolved} unresolved (run ${formatCommand("conflicts", report.db)} to list them)${losses}`,
    );
  }
  for (const description of describeUnlistedConflicts(conflicts ?? {})) lines.push(`conflicts  ${description}`);
  const contested = report.contested?.map(({ table, column }) => `${table}.${column}`).join(", ");
  if (contested !== undefined) lines.push(`contested  ${contested} (changed on two nodes at once)`);
  lines.push(...formatBackupLine(report));
  if (report.restored !== undefined) {
    lines.push(`restore    last tested at ${report.restored}: all writes were recovered`);
  }
  if (report.verified !== undefined) {
    const { finished, rows, differences, silent = 0 } = report.verified;
    const where = silent === 0 ? "all nodes" : `the nodes that responded (${silent} did not respond)`;
    const found = differences === 0
      ? `identical on ${where}`
      : `${differences} differ (run ${formatCommand("verify", report.db)} to list them)`;
    lines.push(`compared   ${formatCount(rows, "row")} at ${finished}: ${found}`);
  }
  return lines;
}

function describeRequests({ requests }: ProxyReport): string {
  return `requests: ${PROXY_OUTCOMES.map((outcome) => `${requests[outcome]} ${outcome}`).join(", ")}`;
}
