/** What a node says of itself: while it runs, and from outside. */
import { statSync } from "node:fs";
import { join } from "node:path";
import { commandProblem, findDatabase, isRunning, type NodePlace, readIfThere } from "./data_directory.ts";
import { type Cause, type EventCount, msSince, type Problem, type Problems } from "../core/problems.ts";
import type { Database } from "../core/database_interface.ts";
import { EXIT, MarmotError } from "../core/errors.ts";
import { openDatabase, sqliteProblem } from "../sqlite/driver/connection.ts";
import { nextIds } from "../sqlite/metadata/id_partitions.ts";
import { hasOwnTables, readFact, RESTORED } from "../sqlite/catalog/internal_tables.ts";
import { type ParkedTable, readParked } from "../sqlite/metadata/parked_changes.ts";
import { countConflicts, countDroppedConflicts } from "../sqlite/metadata/conflicts.ts";
import { readCursors } from "../sqlite/metadata/cursors.ts";
import { countPending } from "../sqlite/changelog/change_log.ts";
import { PendingCounts } from "../sqlite/changelog/pending_counts.ts";
import { fold } from "../sqlite/driver/quote.ts";
import { findFullDisk } from "./full_disk.ts";
import { formatPosition, readPosition } from "./position.ts";
import { type LastVerified, readVerified } from "./verify_report.ts";
import { writeFileAtomic } from "../runtime/atomic_file.ts";

export interface ShardStatus {
  readonly stream: string;
  /** last applied stream sequence */
  readonly cursor: number;
  /** last sequence of the stream, as far as this node knows: it asks each minute */
  readonly end: number;
  readonly publisher: string;
  /** why the shard does not go on */
  readonly stopped: string | null;
  /** how old the first message is that this node has received and not applied; 0 when there is none */
  readonly behindSeconds?: number;
  /** of the stream, and what it may have at most (-1: anything), bytes, as this node knows: it asks each minute */
  readonly bytes?: number;
  readonly maxBytes?: number;
}

/** As the running node knows it; also written to status.json beside the database. */
export interface NodeStatus {
  readonly id: string;
  readonly pid: number;
  readonly connected: boolean;
  readonly broker: string | null;
  readonly shards: readonly ShardStatus[];
  /** why the node as a whole does not go on, such as a full disk */
  readonly stops: readonly string[];
  readonly parked: readonly ParkedTable[];
  readonly excluded: readonly { readonly name: string; readonly reason: string }[];
  /** all that is in the way, or may soon be */
  readonly problems?: readonly Problem[];
  /** what happened since this Marmot started, such as tables that were captured again */
  readonly events?: readonly EventCount[];
  /** of tables that had any, since this Marmot started */
  readonly rows?: readonly TableTraffic[];
  /** since then, how often another process's lock was in the way, and for how long it was waited, ms */
  readonly locks?: { readonly waits: number; readonly ms: number };
  /** whoever runs now has not written its own yet */
  readonly ended?: boolean;
}

export interface TableTraffic {
  readonly table: string;
  /** rows of other nodes that were applied here */
  readonly in: number;
  /** rows of this node that the cluster has */
  readonly out: number;
}

export interface StatusReport {
  readonly db: string;
  readonly running: boolean;
  /** undefined: this database was never replicated */
  readonly node: string | undefined;
  readonly connected: boolean;
  readonly broker: string | null;
  readonly shards: readonly ShardStatus[];
  /** entries that have not come back through the stream, by table */
  readonly pending: readonly { readonly table: string; readonly entries: number }[];
  readonly parked: readonly ParkedTable[];
  readonly stops: readonly string[];
  readonly excluded: readonly { readonly name: string; readonly reason: string }[];
  /** tables whose next id is so large that clients with 32-bit integers have half of theirs left, or less */
  readonly largeIds?: readonly { readonly table: string; readonly next: number }[];
  readonly conflicts?: ConflictCounts;
  /** the last time that a restore was tried, and had what was written just before; ISO 8601 */
  readonly restored?: string | undefined;
  /** when all nodes' tables were compared last, and what came of it */
  readonly verified?: LastVerified | undefined;
  /** see NodeStatus; none while no Marmot runs */
  readonly problems?: readonly Problem[];
  readonly events?: readonly EventCount[];
  readonly rows?: readonly TableTraffic[];
  readonly locks?: NonNullable<NodeStatus["locks"]>;
  /** what `marmot wait` takes on another node; null while something is pending, since that has no place in the streams yet */
  readonly position?: string | null;
  /** for how long a running Marmot has not written its status; it does so every 20 seconds */
  readonly silentMs?: number;
  /** Describes the problem while the disk is full. The node cannot update the rest of its status in that state. */
  readonly diskFull?: string | undefined;
}

/** Changes that lost against others, as far back as they are kept. */
export interface ConflictCounts {
  readonly all: number;
  /** of these, rows that two nodes inserted with the same id */
  readonly sameId: number;
  /** Conflicts that are missing from the log because of its limits. Not included in `all`. */
  readonly dropped?: number;
}

/** Of 32-bit integers, one half */
const LARGE_ID = 2 ** 30;

/** How long another process's lock is waited for, ms */
const BUSY_TIMEOUT_MS = 5_000;
/** By path, of the databases that this process replicates */
const counted = new Map<string, PendingCounts>();

export function statusFile({ folder }: NodePlace): string {
  return join(folder, "status.json");
}

/** status.json is written at most this often, ms */
const WRITE_MS = 500;

/** … and at least as often, which shows that it is alive, ms */
const ALIVE_MS = 20_000;

/** Writes what a running node says of itself, when it changed. */
export class StatusFile {
  private after = 0;
  private text = "";
  private wroteAt = -Infinity;
  private readonly failing: Cause;

  constructor(private readonly place: NodePlace, problems: Problems) {
    const says = "the status can't be written for now";
    this.failing = problems.cause({ subject: "node", says, level: "warn", warnsOnly: true });
  }

  /** Never throws: a full disk must not keep the node from what it can still do. Tried again until it is written. */
  write(now: number, status: () => NodeStatus): void {
    if (now < this.after) return;
    const text = `${JSON.stringify(status())}\n`;
    if (text === this.text && now < this.wroteAt + ALIVE_MS) return;
    this.after = now + WRITE_MS;
    try {
      writeFileAtomic(statusFile(this.place), text, { sync: false });
      [this.text, this.wroteAt] = [text, now];
      this.failing.over();
    } catch (error) {
      this.failing.met(String(error));
    }
  }
}

/**
 * Reads the database and, while a Marmot runs, what it last wrote.
 * @param busyTimeoutMs how long another process's lock is waited for: this thread does nothing else meanwhile
 * @throws MarmotError when the database is not there, can't be read, or is locked
 */
export function readStatus(dbPath: string, busyTimeoutMs: number = BUSY_TIMEOUT_MS): Promise<StatusReport> {
  return Promise.resolve(readWhole(dbPath, busyTimeoutMs, countRows, () => {})[0]);
}

/**
 * As `readStatus`, for the process of the node itself: it is asked again and again, and keeps what it has counted.
 * @param now the node's status
 * @param more reads what else is wanted of a replicated database: each connection reads its whole schema at first. It gets the
 * shards as the node last wrote them
 */
export function readOwnStatus<T>(
  dbPath: string,
  now: Pick<NodeStatus, "rows" | "parked">,
  more: (db: Database, shards: readonly ShardStatus[]) => T,
  busyTimeoutMs: number = BUSY_TIMEOUT_MS,
): [StatusReport, T | undefined] {
  const counts = counted.get(dbPath) ?? new PendingCounts();
  counted.set(dbPath, counts);
  const parked = now.parked.map((one) => ({ ...one, table: fold(one.table) }));
  const sent = new Map(now.rows?.map(({ table, out }) => [fold(table), out]));
  return readWhole(dbPath, busyTimeoutMs, (db) => ({ pending: counts.read(db, sent), parked }), more);
}

/** Reads all rows that are pending, and all that wait. */
function countRows(db: Database): Pick<StatusReport, "pending" | "parked"> {
  return { pending: countPending(db), parked: readParked(db) };
}

function readWhole<T>(
  dbPath: string,
  busyTimeoutMs: number,
  count: typeof countRows,
  more: (db: Database, shards: readonly ShardStatus[]) => T,
): [StatusReport, T | undefined] {
  const place = findDatabase(dbPath, false);
  const running = isRunning(place);
  const last = lastStatus(place);
  const [held, besides] = readHeld(place, busyTimeoutMs, count, (db) => more(db, last?.shards ?? []));
  const isOfRunning = running && last !== undefined && last.ended !== true;
  return [{
    db: place.dbPath,
    running,
    node: held.node,
    connected: running && (last?.connected ?? false),
    broker: last?.broker ?? null,
    shards: last === undefined
      ? held.cursors.map(unknownShard)
      : last.shards.map((shard, i) => withCursor(shard, held.cursors[i])),
    pending: held.pending,
    position: held.position,
    parked: held.parked,
    stops: last?.stops ?? [],
    excluded: last?.excluded ?? [],
    largeIds: held.largeIds,
    conflicts: held.conflicts,
    restored: held.restored,
    diskFull: findFullDisk(place),
    verified: readVerified(place).last,
    problems: isOfRunning ? last.problems ?? [] : [],
    events: last?.events ?? [],
    rows: last?.rows ?? [],
    locks: last?.locks ?? { waits: 0, ms: 0 },
    silentMs: isOfRunning && last.problems !== undefined ? Math.round(msSince(statSync(statusFile(place)).mtime)) : 0,
  }, besides];
}

/** Whether the node had come further in some stream than its database is now: that is an older copy. */
export function wentBack(last: NodeStatus | undefined, db: Database): boolean {
  if (last === undefined || last.id !== readFact(db, "id")) return false;
  const cursors = readCursors(db);
  return last.shards.some(({ cursor }, shard) => cursor > (cursors[shard] ?? 0));
}

/** @returns undefined when there is none, or a power cut left half of it: what counts is in the database */
export function lastStatus(place: NodePlace): NodeStatus | undefined {
  const written = readIfThere(statusFile(place));
  if (written === undefined) return undefined;
  try {
    return JSON.parse(written) as NodeStatus;
  } catch {
    return undefined;
  }
}

type Held = Required<Pick<StatusReport, "node" | "pending" | "parked" | "largeIds" | "conflicts" | "position">> & {
  readonly cursors: readonly number[];
  readonly restored?: string | undefined;
};

const NEVER_REPLICATED: Held = {
  node: undefined,
  cursors: [],
  pending: [],
  position: null,
  parked: [],
  largeIds: [],
  conflicts: { all: 0, sameId: 0, dropped: 0 },
};

/** What the database itself says. */
function readHeld<T>(
  place: NodePlace,
  busyTimeoutMs: number,
  count: typeof countRows,
  more: (db: Database) => T,
): [Held, T | undefined] {
  const path = place.dbPath;
  try {
    const db = openDatabase(path, { readOnly: true, busyTimeoutMs });
    try {
      if (!hasOwnTables(db)) return [NEVER_REPLICATED, undefined];
      const largeIds = [...nextIds(db)].map(([table, next]) => ({ table, next: Number(next) }))
        .filter(({ next }) => next >= LARGE_ID && Number.isSafeInteger(next));
      const { pending, parked } = count(db);
      const conflicts = {
        all: countConflicts(db),
        sameId: countConflicts(db, "insert/insert"),
        dropped: countDroppedConflicts(db),
      };
      // read behind what is pending: what was before is in it
      const position = pending.length === 0 ? formatPosition(readPosition(db)) : null;
      const [node, restored] = [readFact(db, "id"), readFact(db, RESTORED)];
      const held = { node, cursors: readCursors(db), pending, position, parked, largeIds, conflicts, restored };
      return [held, more(db)];
    } finally {
      db.close();
    }
  } catch (error) {
    // Opening a WAL database creates its shared-memory file, and SQLite reports a failure to do so without the cause.
    const diskFull = ["input/output", "cannot open"].includes(sqliteProblem(error)) ? findFullDisk(place) : undefined;
    if (diskFull !== undefined) {
      throw new MarmotError(`Cannot use ${path}: ${diskFull}.`, EXIT.database, { cause: error });
    }
    throw commandProblem(path, error);
  }
}

function unknownShard(cursor: number): ShardStatus {
  return { stream: "", cursor, end: cursor, publisher: "stopped", stopped: null };
}

function withCursor(shard: ShardStatus, cursor: number | undefined): ShardStatus {
  const at = cursor ?? shard.cursor;
  return { ...shard, cursor: at, end: Math.max(at, shard.end) };
}

export function describeDroppedConflicts(count: number): string {
  return `${count} dropped from the conflict log, which is limited by --conflict-limit, --conflict-bytes and an age of 30 days`;
}

export function formatStatus(report: StatusReport): string {
  const { problems = [], events = [], conflicts } = report;
  const left = new Set(problems);
  const since = (of: Problem["subject"], called: string, why: string) => {
    const found = [...left].find(({ subject, name, reason }) =>
      // of a table that waits the database may have an older reason, and its name in lower case
      subject === of && (name ?? "").toLowerCase() === called.toLowerCase() && (of === "table" || reason === why)
    );
    if (found === undefined) return "";
    left.delete(found);
    return ` since ${found.since}`;
  };
  const lines = [
    `database   ${report.db}`,
    `node       ${report.node ?? "never replicated"}`,
    `marmot     ${report.running ? "running" : "not running"}`,
    `broker     ${report.broker ?? "unknown"}${report.running ? (report.connected ? " (connected)" : " (away)") : ""}`,
  ];
  for (const { stream, cursor, end, publisher, stopped, behindSeconds = 0 } of report.shards) {
    const behind = behindSeconds === 0 ? "" : ` (${behindSeconds} s behind)`;
    lines.push(
      `shard      ${stream} cursor ${cursor} of ${end}${behind}, publisher ${publisher}${
        stopped === null ? "" : `; stopped${since("shard", stream, stopped)}: ${stopped}`
      }`,
    );
  }
  const total = report.pending.reduce((sum, { entries }) => sum + entries, 0);
  lines.push(
    `pending    ${total}${
      total === 0 ? "" : ` (${report.pending.map(({ table, entries }) => `${table} ${entries}`).join(", ")})`
    }`,
  );
  if (report.position) lines.push(`position   ${report.position}`);
  for (const { table, changes, reason } of report.parked) {
    lines.push(`parked     ${table}: ${changes} changes${since("table", table, reason)}: ${reason}`);
  }
  for (const { table, next } of report.largeIds ?? []) {
    lines.push(`ids        ${table}: the next is ${next}; clients with 32-bit integers know none above ${2 ** 31 - 1}`);
  }
  if (report.diskFull !== undefined) lines.push(`problem    ${report.diskFull}`);
  for (const reason of report.stops) lines.push(`stopped    ${reason}${since("node", "", reason)}`);
  for (const { subject, name, reason, since } of left) {
    lines.push(`problem    ${subject}${name === null ? "" : ` ${name}`} since ${since}: ${reason}`);
  }
  if (conflicts !== undefined && conflicts.all > 0) {
    const { sameId } = conflicts;
    const lost = "two nodes inserted a row with the same id, and one of two records is gone from its table";
    lines.push(
      `conflicts  ${conflicts.all} (marmot conflicts lists them)${
        sameId === 0 ? "" : `; in ${sameId} of them ${lost}`
      }`,
    );
  }
  if (conflicts?.dropped) lines.push(`conflicts  ${describeDroppedConflicts(conflicts.dropped)}`);
  if (report.restored !== undefined) lines.push(`restore    tried at ${report.restored}: it had all that was written`);
  if (report.verified !== undefined) {
    const { finished, rows, differences, silent = 0 } = report.verified;
    const where = silent === 0 ? "all nodes" : `the nodes that answered, ${silent} did not`;
    const found = differences === 0 ? `the same on ${where}` : `${differences} differ (marmot verify names them)`;
    lines.push(`compared   ${rows} rows at ${finished}: ${found}`);
  }
  for (const { event, times, last } of events) lines.push(`event      ${event}: ${times}, the last at ${last}`);
  for (const { name, reason } of report.excluded) lines.push(`excluded   ${name}: ${reason}`);
  return lines.join("\n");
}
