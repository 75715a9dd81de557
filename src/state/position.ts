/**
 * Reads and waits for replication positions. To read its own writes, a client gets a position from the node it wrote to
 * and waits for another node to reach it.
 */
import type { Database } from "../core/database_interface.ts";
import { EXIT, MarmotError } from "../core/errors.ts";
import { formatPosition, matchPosition, type Position } from "../core/position.ts";
import { isPartlyInstalled, isSchemaInstalled } from "../sqlite/install/installed_state.ts";
import { type BlobWatch, hasBlobWatches } from "../sqlite/changelog/blob_watches.ts";
import { describeStreamedBlobs, findStreamedBlobs } from "../sqlite/install/streamed_contents.ts";
import { isPublishingMigration, listUnrepairedTables } from "../sqlite/metadata/pending_migration.ts";
import { waitForCommit } from "./commit_request.ts";
import { describeStartup, findDatabase, isRunning, readStartupStep, toCommandError } from "./data_directory.ts";
import type { Clock, Log } from "../core/runtime_interface.ts";
import { countTablesStillPending, type PendingMarks, readPendingMarks } from "../sqlite/changelog/change_log.ts";
import { openDatabase, sqliteProblem, transaction } from "../sqlite/driver/connection.ts";
import { readPartiallyAppliedShards, readPositions } from "../sqlite/metadata/cursors.ts";
import { hasInternalTables, readMetadata } from "../sqlite/catalog/internal_tables.ts";
import { isReadOnlyReplica } from "../sqlite/changelog/read_only_triggers.ts";
import { hasMigrationTool } from "../sqlite/ddl/migration_tables.ts";
import { SCHEMA_SETTING_METADATA_KEY } from "../sqlite/metadata/restored_settings.ts";
import { readParkedTables } from "../sqlite/metadata/parked_changes.ts";
import { findUncapturedRows, type UncapturedRows } from "../sqlite/mirror/install_mirrors.ts";
import { waitForStartup } from "./startup.ts";
import { countDebts, hasCopyAccounts } from "../sqlite/changelog/sum_debts.ts";
import { hasEntriesBesidesPayments } from "../sqlite/changelog/sum_entries.ts";

/** Number of leading digits of the cluster ID in a position, which is enough to distinguish clusters. */
const CLUSTER_ID_DIGITS = 8;
/** Used for clusters that have no ID because they were created with a custom registry. */
const NO_CLUSTER_ID = "0".repeat(CLUSTER_ID_DIGITS);
/** How often a waiting command checks that the node is running. */
const RUNNING_CHECK_INTERVAL_MS = 1_000;
/**
 * Each check parses the whole schema, which would keep a core busy if there are many tables. It is therefore followed by
 * a pause of this multiple of its duration, up to a limit.
 */
const CHECK_PAUSE_FACTOR = 3;
const MAX_CHECK_PAUSE_MS = 500;

/**
 * Parses the output of `formatPosition`.
 * @throws MarmotError (usage) if the text is not a position.
 */
export function parsePosition(text: string): Position {
  const position = matchPosition(text);
  if (position !== undefined) return position;
  const shown = text.length > 60 ? `${text.slice(0, 60)}…` : text;
  throw new MarmotError(
    `Cannot wait for ${JSON.stringify(shown)}: expected a position such as 3fa94c21-1042. ` +
      "Get one on the node that has written, from `marmot wait DATABASE` or GET /position.",
    EXIT.usage,
  );
}

/**
 * Returns true if a position is at or past `wanted` in every shard.
 * @throws MarmotError (usage) if the positions belong to different clusters.
 */
export function isReached({ cluster, sequences }: Position, wanted: Position): boolean {
  if (wanted.cluster !== cluster || wanted.sequences.length !== sequences.length) {
    throw new MarmotError(
      `Cannot wait for ${formatPosition(wanted)}: the position belongs to a different cluster.`,
      EXIT.usage,
    );
  }
  return wanted.sequences.every((sequence, shard) => sequence <= sequences[shard]!);
}

/** Reads the current position from an open database. */
export function readPosition(db: Database): Position {
  const positions = readPositions(db);
  const shards = Number(readMetadata(db, "shards") ?? positions.size);
  return {
    cluster: readMetadata(db, "cluster")?.slice(0, CLUSTER_ID_DIGITS) ?? NO_CLUSTER_ID,
    sequences: Array.from({ length: shards }, (_, shard) => positions.get(shard)?.sequence ?? 0),
  };
}

/**
 * Reads the current position from a database file.
 * @throws MarmotError if the database cannot be read.
 */
export function readPositionFromFile(dbPath: string): Position {
  const position = checkOnce(dbPath, readPosition);
  if (typeof position === "string") throw waitFailedError(position);
  return position;
}

export interface WaitOptions {
  readonly clock: Clock;
  /** After this time, the wait fails with an error that describes the unmet condition. */
  readonly timeoutMs: number;
  /** Counts the time only since the description of that condition last changed. */
  readonly extendsOnProgress?: boolean;
  /** Receives the progress of a long wait. */
  readonly log?: Log;
  readonly signal: AbortSignal;
}

/**
 * Waits, from outside the node's process, until all previously committed changes have been published.
 * @returns The node's position at that point.
 * @throws MarmotError (failure) on timeout or if Marmot is not running.
 */
export async function waitUntilPublished(dbPath: string, options: WaitOptions): Promise<Position> {
  let marks: PendingMarks | undefined;
  let blobMarks: PendingMarks | undefined;
  let streamed: BlobWatch[] | undefined;
  let uncaptured: UncapturedRows[] | undefined;
  const busyTables = new Set<string>();
  return await pollDatabase(dbPath, options, (db) => {
    // A newly created table has no capture triggers until the node loads the new schema.
    if (!isSchemaInstalled(db)) return "the node has not loaded the new schema yet";
    const incomplete = describeIncomplete(db);
    if (incomplete !== undefined) return incomplete;
    if (uncaptured?.length !== 0) uncaptured = findUncapturedRows(db, uncaptured);
    if (uncaptured.length > 0) return `changes to ${uncaptured[0]!.mirror.table.name} are not published yet`;
    const pending = describePending(db, marks ??= readPendingMarks(db));
    if (pending !== undefined) return pending;
    // A blob is watched from the publication of its row, and what was streamed into it becomes a further entry.
    if (hasBlobWatches(db)) {
      streamed = findStreamedBlobs(db, streamed);
      const unpublished = describeStreamedBlobs(streamed) ?? describePending(db, blobMarks ??= readPendingMarks(db));
      if (unpublished !== undefined) return unpublished;
    }
    const owing = transaction(db, "DEFERRED", () => findOwingTable(db, busyTables));
    return owing === undefined ? readPosition(db) : `concurrent changes to ${owing} are not added up yet`;
  });
}

/**
 * Returns a table whose debts are worth waiting for. Call it once the entries that predate the wait are published.
 * @param busyTables collects the counted tables that the application has written since, which can owe copies for ever
 */
export function findOwingTable(db: Database, busyTables: Set<string>): string | undefined {
  const tables = countDebts(db).map(({ table }) => table);
  for (const table of tables) {
    if (hasCopyAccounts(db, table) && hasEntriesBesidesPayments(db, table)) busyTables.add(table);
  }
  return tables.find((table) => !busyTables.has(table));
}

function describePending(db: Database, marks: PendingMarks): string | undefined {
  const tables = countTablesStillPending(db, marks);
  return tables === 0 ? undefined : `changes to ${tables} table(s) are not published yet`;
}

/** Describes the local changes that the change logs lack, and the other nodes' changes that the tables lack. */
function describeIncomplete(db: Database): string | undefined {
  const isFirst = readMetadata(db, SCHEMA_SETTING_METADATA_KEY) === "auto" && hasMigrationTool(db) &&
    !isReadOnlyReplica(db);
  if (isFirst || isPublishingMigration(db)) return "a migration is not published yet";
  const [parked] = readParkedTables(db);
  if (parked !== undefined) return `changes to table ${parked.table} are parked: ${parked.reason}`;
  const [table] = listUnrepairedTables(db);
  return table && `the rows of the rebuilt table ${table} are not published yet`;
}

/**
 * Waits until a node has applied all changes up to a position.
 * @throws MarmotError (failure) on timeout or if Marmot is not running, or (usage) for a position of another cluster.
 */
export async function waitForPosition(dbPath: string, wanted: Position, options: WaitOptions): Promise<void> {
  await pollDatabase(dbPath, options, (db) => {
    const [parked] = readParkedTables(db);
    if (parked !== undefined) return `changes to table ${parked.table} are parked: ${parked.reason}`;
    const current = readPosition(db);
    if (isReached(current, wanted) && readPartiallyAppliedShards(db).length === 0) return current;
    return `the node is at ${formatPosition(current)}`;
  });
}

/** Waits briefly for a starting node to create its internal tables. @throws MarmotError with what it is waiting for */
export async function waitUntilInstalled(dbPath: string, clock: Clock): Promise<void> {
  const check = (db: Database) => isPartlyInstalled(db) ? "the installation is incomplete" : {};
  const isInstalled = () => typeof checkOnce(dbPath, check) !== "string";
  const reason = await waitForStartup(findDatabase(dbPath, false), clock, isInstalled);
  if (reason !== undefined) throw waitFailedError(reason);
}

/**
 * Polls the database until `check` succeeds.
 * @param check Returns the result, or a string that describes the unmet condition.
 */
export async function pollDatabase<T extends object>(
  dbPath: string,
  { clock, timeoutMs, extendsOnProgress, signal }: WaitOptions,
  check: (db: Database) => T | string,
): Promise<T> {
  const place = findDatabase(dbPath, false);
  let [start, previous, checkedRunningAt] = [clock.now(), "", -Infinity];
  let result!: T | string;
  let checkAt = -Infinity;
  await waitForCommit(dbPath, () => {
    const checkedAt = clock.now();
    if (checkedAt < checkAt) return false;
    result = checkOnce(place.dbPath, check);
    if (typeof result !== "string") return true;
    const now = clock.now();
    checkAt = now + Math.min(MAX_CHECK_PAUSE_MS, CHECK_PAUSE_FACTOR * (now - checkedAt));
    if (extendsOnProgress && result !== previous) [start, previous] = [now, result];
    if (now - checkedRunningAt >= RUNNING_CHECK_INTERVAL_MS) {
      checkedRunningAt = now;
      if (!isRunning(place)) {
        throw waitFailedError(`${result}, and Marmot is not running on ${place.dbPath}. Start Marmot and try again`);
      }
    }
    if (now - start >= timeoutMs) {
      throw waitFailedError(`timed out after ${timeoutMs / 1_000} s on ${place.dbPath}: ${result}`);
    }
    return false;
  }, { clock, signal });
  return result as T;
}

/**
 * Runs `check` on a new connection. The connection is not kept because the file can be replaced at any time, and
 * closing a connection to the old file could damage the new one.
 */
function checkOnce<T extends object>(path: string, check: (db: Database) => T | string): T | string {
  try {
    using db = openDatabase(path, { readOnly: true });
    if (hasInternalTables(db)) return check(db);
    const step = readStartupStep(findDatabase(path, false));
    return step === undefined ? "the database has never been replicated" : describeStartup(step);
  } catch (error) {
    if (sqliteProblem(error) === "busy") return "another process holds the database lock";
    throw toCommandError(path, error);
  }
}

/** Returns the error for a wait that ended before its condition was met. */
export function waitFailedError(reason: string): MarmotError {
  return new MarmotError(`Gave up waiting: ${reason}.`, EXIT.failure);
}
