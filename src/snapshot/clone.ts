/**
 * Clones a node's database for a new node, removing the node ID and change log entries. The clone is released only
 * after the source has read its pending changes back from the stream. Otherwise the clone would diverge if the source
 * failed before publishing them.
 */
import { chmodSync, existsSync, type Stats, statSync, writeFileSync } from "node:fs";
import { resolve } from "node:path";
import { errorMessage, EXIT, MarmotError } from "../core/errors.ts";
import type { Database } from "../core/database_interface.ts";
import { installClonePartition, type PartitionAssignment } from "../cluster/id_allocator.ts";
import { renameSync } from "../runtime/file_entries.ts";
import { chooseCopyMode, PRIVATE_FILE_MODE, readFileSize } from "../runtime/files.ts";
import { isInMigration, mayCopyMigrations } from "../sqlite/metadata/pending_migration.ts";
import {
  DATABASE_FILE_SUFFIXES,
  findDatabase,
  isRunning,
  removeDatabase,
  shareWithGroup,
  toCommandError,
} from "../state/data_directory.ts";
import { removeUnusedWalFiles } from "../sqlite/driver/wal_files.ts";
import { waitForCommit } from "../state/commit_request.ts";
import { formatProblem } from "../state/health_check.ts";
import { readStatusFile } from "../state/status.ts";
import { isBrokerOutage, msSince } from "../core/problems.ts";
import { ProgressReporter } from "../core/progress.ts";
import type { Clock, Log } from "../core/runtime_interface.ts";
import {
  BUSY_TIMEOUT_MS,
  openDatabase,
  sqliteProblem,
  transaction,
  unlessLocked,
} from "../sqlite/driver/connection.ts";
import { copyDatabase } from "../sqlite/copy/online_copy.ts";
import { describeStreamedBlobs, findStreamedBlobs } from "../sqlite/install/streamed_contents.ts";
import { countTablesStillPending, type PendingMarks, readPendingMarks } from "../sqlite/changelog/change_log.ts";
import { rebuildDatabase } from "../sqlite/copy/compact.ts";
import {
  type Cursor,
  readPartiallyAppliedShards,
  readPositions,
  writeAheadPositions,
} from "../sqlite/metadata/cursors.ts";
import {
  hasInternalTables,
  readMetadata,
  readSchemaText,
  upgradeInternalTables,
} from "../sqlite/catalog/internal_tables.ts";
import { isPartlyInstalled, isSchemaInstalled } from "../sqlite/install/installed_state.ts";
import { configureTemporaryCopy, journalMode, readDatabaseSize } from "../sqlite/driver/pragmas.ts";
import { schemaVersion } from "../sqlite/catalog/introspect.ts";
import { renameDurably } from "../runtime/atomic_file.ts";
import { inheritOwner } from "../runtime/inherited_owner.ts";
import { FileCommitSync } from "../runtime/commit_sync.ts";
import { findUncapturedRows } from "../sqlite/mirror/install_mirrors.ts";
import { removeIdentity } from "../sqlite/install/node_identity.ts";

const WAIT_LOG_INTERVAL_MS = 5_000;
/** A restart or an election of the brokers ends within this time. */
const BLOCKED_GRACE_MS = 30_000;
const MAX_ATTEMPTS = 5;
const COPY_RESTART_WARNING =
  "database uses a rollback journal, so the copy restarts at every application commit; if it takes too long, pause " +
  "the application or switch to WAL by starting Marmot with --wal";

export interface CloneOptions {
  /** The path of the source database. */
  readonly from: string;
  /** The path of the clone, which must not exist. */
  readonly to: string;
  readonly log: Log;
  readonly clock: Clock;
  readonly signal: AbortSignal;
  /**
   * Requests an ID partition from the cluster, so that an application can write to the clone before Marmot starts on
   * it. If this is omitted or returns undefined, the clone gets a partition when Marmot first starts.
   * @internal
   */
  readonly lane?: () => Promise<PartitionAssignment | undefined>;
  /**
   * Marks the clone as an intermediate file, such as the input to a snapshot. It need not survive a power failure, and
   * it is rebuilt without deleted data if SQLite can do so without blocking writers.
   * @internal
   */
  readonly isStep?: boolean;
  /** Fail instead of waiting for a source that has stopped replicating. A node's own tasks wait. @internal */
  readonly failsIfBlocked?: boolean | undefined;
  /**
   * A copy of the source's pages that becomes the clone, and the source's schema version when it was made.
   * @internal
   */
  readonly pages?: { readonly path: string; readonly version: number };
}

/**
 * Creates a database for a new node from an existing node's database, which may be in use.
 * @returns Whether the copy was rebuilt; see `CloneOptions.isStep`.
 * @throws MarmotError. On failure, `to` is not created.
 */
export async function cloneDatabase(options: CloneOptions): Promise<boolean> {
  for (let attempt = 1;; attempt++) {
    try {
      return await attemptClone(options);
    } catch (error) {
      if (!(error instanceof SchemaChangedError) || options.pages || attempt === MAX_ATTEMPTS) throw error;
      options.log.info("the schema has changed; copying the database again", { from: options.from });
    }
  }
}

/** Like `cloneDatabase`, but fails if a migration or the node's own AUTOINCREMENT changes the schema meanwhile. */
export async function attemptClone(options: CloneOptions): Promise<boolean> {
  const { from, log } = options;
  const to = resolve(options.to);
  const paths = findDatabase(from, false);
  removeUnusedWalFiles(to);
  const existing = DATABASE_FILE_SUFFIXES.map((suffix) => to + suffix).find((path) => existsSync(path));
  if (existing !== undefined) {
    throw new MarmotError(`Cannot clone to ${to}: ${existing} exists. Remove it or choose another path.`, EXIT.refused);
  }
  const tempPath = `${to}.marmot-clone`;
  let isRebuilt = false;
  try {
    createTempFile(tempPath, statSync(paths.dbPath));
    const source = openDatabase(paths.dbPath, { readOnly: true, busyTimeoutMs: BUSY_TIMEOUT_MS });
    try {
      shareWithGroup(source, log);
      const isSourceRunning = () => isRunning(paths);
      if (isSourceRunning()) await waitForInstallation(source, isSourceRunning, options);
      if (!hasInternalTables(source)) {
        throw new MarmotError(
          `Cannot clone ${from}: Marmot has never run on this database. Copy the file instead.`,
          EXIT.refused,
        );
      }
      // Compare the application's schema only, because Marmot's own objects may change when a node joins.
      const schema = readSchemaText(source);
      let marks = options.pages && adoptPages(source, tempPath, isSourceRunning(), options);
      while (marks === undefined) {
        const version = schemaVersion(source);
        isRebuilt = await copyPages(source, tempPath, options);
        marks = prepareCopy(tempPath, version, isSourceRunning(), options);
        if (marks !== undefined) break;
        await waitForCompleteBatch(source, isSourceRunning, options);
        await waitForMigration(source, isSourceRunning, options);
        createTempFile(tempPath, statSync(paths.dbPath));
      }
      // The copy also has commits that no message carries, such as local schema changes.
      if (isSourceRunning()) await new FileCommitSync(paths.dbPath).makeDurable();
      if (marks.ends.size > 0) {
        const cursors = await waitForReadBack(source, marks, isSourceRunning, options);
        // Pending values in a dropped column are never published, but the copy would contain them.
        if (readSchemaText(source) !== schema) throw schemaChangedError(from);
        recordSourceCursors(tempPath, cursors, options);
      }
      if (options.lane !== undefined) await installClonePartition(tempPath, options.lane, log);
    } finally {
      source.close();
    }
    if (options.isStep) renameSync(tempPath, to);
    else renameDurably(tempPath, to);
    log[options.isStep ? "debug" : "info"]("clone completed", { from: paths.dbPath, to });
    return isRebuilt;
  } catch (error) {
    removeDatabase(tempPath);
    const problem = sqliteProblem(error);
    // The source is only read, so write errors concern the destination.
    throw toCommandError(problem === "full" || problem === "read-only" ? to : from, error);
  }
}

/**
 * Turns a copy of a running node's pages into a clone, although the schema may have changed since.
 * @param source must have read back the changes that were pending in the copy
 * @param version its schema version at the time of the copy
 */
export function convertToClone(path: string, source: Database, version: number): void {
  const options = { from: source.path, isStep: true };
  const marks = prepareCopy(path, version, true, options);
  if (marks === undefined) throw new Error("a migration or a large transaction was running");
  if (marks.ends.size > 0) recordSourceCursors(path, readPositions(source), options);
}

/** Unlike a copy of its own, the caller's cannot be repeated. */
function adoptPages(source: Database, to: string, isSourceRunning: boolean, options: CloneOptions): PendingMarks {
  const { path, version } = options.pages!;
  renameSync(path, to);
  const marks = schemaVersion(source) === version ? prepareCopy(to, version, isSourceRunning, options) : undefined;
  if (marks !== undefined) return marks;
  throw new MarmotError(`Cannot clone ${options.from}: a migration or a large transaction is running.`, EXIT.refused);
}

/** Copies the source to `to` and returns whether the copy was rebuilt. */
async function copyPages(source: Database, to: string, { isStep, clock, log, signal }: CloneOptions): Promise<boolean> {
  const { bytes, usedBytes } = readDatabaseSize(source);
  const reportProgress = (total: number) =>
    new ProgressReporter({ clock, log }, () => ({
      task: "copying database",
      amount: { unit: "bytes", done: readFileSize(to), total },
    }));
  // With a rollback journal, rebuilding would block all commits.
  if (isStep && journalMode(source) === "wal") {
    using _progress = reportProgress(usedBytes);
    if (await rebuildDatabase(source, to, signal) === undefined) return true;
    createTempFile(to, statSync(source.path));
  }
  using _progress = reportProgress(bytes);
  await copyDatabase(source, to, signal, () => log.warn(COPY_RESTART_WARNING));
  return false;
}

function notRunningError(from: string, problem: string): MarmotError {
  return new MarmotError(
    `Cannot clone ${from}: ${problem}, and Marmot is not running on it. Start Marmot with access to its broker and try again.`,
    EXIT.refused,
  );
}

class SchemaChangedError extends MarmotError {}

function schemaChangedError(from: string): MarmotError {
  return new SchemaChangedError(
    `Cannot clone ${from}: its schema changed while pending changes were being read back from the stream. Try again after the migrations.`,
    EXIT.refused,
  );
}

/** Creates an empty file that grants no wider access than the source. */
function createTempFile(path: string, source: Stats): void {
  try {
    removeDatabase(path);
    writeFileSync(path, "", { mode: PRIVATE_FILE_MODE });
    inheritOwner(path);
    chmodSync(path, chooseCopyMode(path, source));
  } catch (cause) {
    const message = `Cannot create ${path}: ${errorMessage(cause)}. Check the directory and its disk.`;
    throw new MarmotError(message, EXIT.database, { cause });
  }
}

/**
 * Removes the node ID and change log entries from the copy.
 * @param version The source's schema version before it was copied.
 * @returns The pending entries that the source must read back before the copy can be used, or undefined if the copy
 * contains a partially applied remote transaction or an unfinished migration.
 */
function prepareCopy(
  path: string,
  version: number,
  isSourceRunning: boolean,
  { from, isStep }: Pick<CloneOptions, "from" | "isStep">,
): PendingMarks | undefined {
  using copy = openDatabase(path);
  if (isStep) configureTemporaryCopy(copy);
  return transaction(copy, "IMMEDIATE", () => {
    if (readPartiallyAppliedShards(copy).length > 0) return undefined;
    upgradeInternalTables(copy);
    const isUninstalled = isSourceRunning && mayCopyMigrations(copy) &&
      Number(readMetadata(copy, "schema")) < version;
    if (isUninstalled || isInMigration(copy)) return undefined;
    const marks = readPendingMarks(copy, version);
    // The source publishes these rows. In the copy, they would count as writes of the new node.
    for (const { mirror, rowids } of findUncapturedRows(copy)) {
      if (!isSourceRunning) throw notRunningError(from, `changes to ${mirror.table.name} have not been published`);
      mirror.revert(rowids);
    }
    const streamed = isSourceRunning ? undefined : describeStreamedBlobs(findStreamedBlobs(copy));
    if (streamed !== undefined) throw notRunningError(from, streamed);
    removeIdentity(copy);
    return marks;
  });
}

/** Waits until the source has read back the pending entries, and returns its cursors at that time. */
function waitForReadBack(
  source: Database,
  marks: PendingMarks,
  isSourceRunning: () => boolean,
  options: CloneOptions,
): Promise<ReadonlyMap<number, Cursor>> {
  const check = () => countTablesStillPending(source, marks) === 0 ? readPositions(source) : undefined;
  return waitFor(check, isSourceRunning, options, {
    problem: "pending changes have not been read back from the stream",
    waiting: "waiting for the source to read back its pending changes",
  });
}

/** Waits for Marmot's internal tables. A starting node may print join instructions before it has created them. */
function waitForInstallation(source: Database, isSourceRunning: () => boolean, options: CloneOptions): Promise<true> {
  return waitFor(
    () => (hasInternalTables(source) && !isPartlyInstalled(source)) || undefined,
    isSourceRunning,
    options,
    {
      problem: "its internal tables have not been created",
      waiting: "waiting for the source to create its internal tables",
    },
  );
}

/** Waits until the source finishes a large remote transaction that it applies in several parts (see --max-lock). */
function waitForCompleteBatch(source: Database, isSourceRunning: () => boolean, options: CloneOptions): Promise<true> {
  return waitFor(() => readPartiallyAppliedShards(source).length === 0 || undefined, isSourceRunning, options, {
    problem: "a large remote transaction is only partially applied",
    waiting: "waiting for the source to finish applying a large transaction",
  });
}

function waitForMigration(source: Database, isSourceRunning: () => boolean, options: CloneOptions): Promise<true> {
  const isInstalled = () => !mayCopyMigrations(source) || isSchemaInstalled(source);
  return waitFor(() => (isInstalled() && !isInMigration(source)) || undefined, isSourceRunning, options, {
    problem: "a migration has not reached all nodes",
    waiting: "waiting for a migration to end",
  });
}

/** Polls until `check` returns a value other than undefined. Fails if the source cannot make progress. */
async function waitFor<T>(
  check: () => T | undefined,
  isSourceRunning: () => boolean,
  { from, clock, log, signal, failsIfBlocked }: CloneOptions,
  { problem, waiting }: { readonly problem: string; readonly waiting: string },
): Promise<T> {
  let result: T | undefined;
  const isDone = () => {
    result = unlessLocked(check);
    if (result === undefined && !isSourceRunning()) throw notRunningError(from, problem);
    return result !== undefined;
  };
  while (!await waitForCommit(from, isDone, { clock, signal }, WAIT_LOG_INTERVAL_MS)) {
    if (failsIfBlocked) requireProgress(from, problem);
    log.info(waiting, { from });
  }
  return result!;
}

/** @throws MarmotError if the source's broker, one of its shards or the whole node has been blocked for some time */
function requireProgress(from: string, problem: string): void {
  const { problems = [] } = readStatusFile(findDatabase(from, false)) ?? {};
  const lasting = problems.filter(({ stands, subject, code, since }) =>
    stands && subject !== "table" && code !== "cluster_split" && msSince(since) >= BLOCKED_GRACE_MS
  );
  const outage = lasting.find(isBrokerOutage);
  const cause = outage ?? lasting[0];
  if (cause === undefined) return;
  const remedy = outage === undefined
    ? "Run `marmot status` for the remedy"
    : "Start the brokers or, if they are lost, see docs/operate/recover.md";
  throw new MarmotError(
    `Cannot copy ${from}: ${problem}, and the node has not replicated since ${cause.since} (${
      formatProblem(cause)
    }). ` +
      `${remedy}. Meanwhile, SQLite's .backup command can save this node's rows.`,
    outage === undefined ? EXIT.refused : EXIT.broker,
  );
}

/**
 * Records the source's cursors in the copy. The copy contains rows up to those positions, so it must stop if a stream
 * loses messages before them.
 */
function recordSourceCursors(
  path: string,
  source: ReadonlyMap<number, Cursor>,
  { isStep }: Pick<CloneOptions, "isStep">,
): void {
  using copy = openDatabase(path);
  if (isStep) configureTemporaryCopy(copy);
  transaction(copy, "IMMEDIATE", () => writeAheadPositions(copy, source));
}
