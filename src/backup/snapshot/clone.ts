/**
 * Clones a node's database for a new node, removing the node ID and change log entries. The clone is released only
 * after the source has read its pending changes back from the stream. Otherwise the clone would diverge if the source
 * failed before publishing them.
 */
import { chmodSync, existsSync, renameSync, type Stats, statSync, writeFileSync } from "node:fs";
import { resolve } from "node:path";
import { errorMessage, EXIT, MarmotError } from "../../core/errors.ts";
import type { Database } from "../../core/database_interface.ts";
import { giveLane, type Taken } from "../../cluster/id_allocator.ts";
import {
  commandProblem,
  DATABASE_FILES,
  findDatabase,
  isRunning,
  removeDatabase,
  shareWithGroup,
} from "../../state/data_directory.ts";
import type { Clock, Log } from "../../core/runtime_interface.ts";
import { openDatabase, sqliteProblem, transaction } from "../../sqlite/driver/connection.ts";
import { copyDatabase } from "../../sqlite/copy/online_copy.ts";
import { dropEntries, type PendingMarks, pendingMarks, stillPending } from "../../sqlite/changelog/change_log.ts";
import { rebuildDatabase } from "../../sqlite/copy/compact.ts";
import { type Cursor, readHalfApplied, readPositions, writeAhead } from "../../sqlite/metadata/cursors.ts";
import { addOwnColumns, forgetIdentity, hasOwnTables, textOfSchema } from "../../sqlite/catalog/internal_tables.ts";
import { isPartlyInstalled } from "../../sqlite/install/installed_state.ts";
import { journalMode, overwriteDeleted } from "../../sqlite/driver/pragmas.ts";
import { schemaVersion } from "../../sqlite/catalog/introspect.ts";

const POLL_MS = 100;
const SAY_WAITING_MS = 5_000;
const BUSY_TIMEOUT_MS = 5_000;
const GROUP_MAY = 0o070;
const OTHERS_MAY = 0o007;
/** The owner can always read and write the copy, even if the source is a read-only backup. */
const OWNER_MAY = 0o600;
export const CLONED = "clone completed";
const BEGINS_ANEW =
  "database uses a rollback journal, so the copy restarts at every application commit; if it takes too long, pause " +
  "the application or switch to WAL (marmot --wal)";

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
   */
  readonly lane?: () => Promise<Taken | undefined>;
  /**
   * Marks the clone as an intermediate file, such as the input to a snapshot. It need not survive a power failure, and
   * it is rebuilt without deleted data if SQLite can do so without blocking writers.
   */
  readonly isStep?: boolean;
}

/**
 * Creates a database for a new node from an existing node's database, which may be in use.
 * @returns Whether the copy was rebuilt; see `CloneOptions.isStep`.
 * @throws MarmotError. On failure, `to` is not created.
 */
export async function cloneDatabase(options: CloneOptions): Promise<boolean> {
  const { from, log } = options;
  const to = resolve(options.to);
  const place = findDatabase(from, false);
  const there = DATABASE_FILES.map((suffix) => to + suffix).find((path) => existsSync(path));
  if (there !== undefined) {
    throw new MarmotError(`Cannot clone to ${to}: ${there} exists. Remove it or choose another path.`, EXIT.refused);
  }
  const draft = `${to}.marmot-clone`;
  let isRebuilt = false;
  try {
    makeDraft(draft, statSync(place.dbPath));
    const source = openDatabase(place.dbPath, { readOnly: true, busyTimeoutMs: BUSY_TIMEOUT_MS });
    try {
      shareWithGroup(source, log);
      const running = () => isRunning(place);
      if (running()) await untilTakenUp(source, running, options);
      if (!hasOwnTables(source)) {
        throw new MarmotError(
          `Cannot clone ${from}: Marmot has never run on this database. Copy the file instead.`,
          EXIT.refused,
        );
      }
      // Compare the application's schema only, because Marmot's own objects may change when a node joins.
      const schema = textOfSchema(source);
      let marks: PendingMarks | undefined;
      while (marks === undefined) {
        const version = schemaVersion(source);
        isRebuilt = await copyPages(source, draft, options);
        marks = prepareCopy(draft, version, options);
        if (marks !== undefined) break;
        await untilWhole(source, running, options);
        makeDraft(draft, statSync(place.dbPath));
      }
      if (marks.ends.size > 0) {
        const cursors = await readBack(source, marks, running, options);
        // Pending values in a dropped column are never published, but the copy would contain them.
        if (textOfSchema(source) !== schema) throw schemaChanged(from);
        keepAhead(draft, cursors, options);
      }
      if (options.lane !== undefined) await giveLane(draft, options.lane, log);
    } finally {
      source.close();
    }
    renameSync(draft, to);
    log.info(CLONED, { from: place.dbPath, to });
    return isRebuilt;
  } catch (error) {
    removeDatabase(draft);
    const problem = sqliteProblem(error);
    // The source is only read, so write errors concern the destination.
    throw commandProblem(problem === "full" || problem === "read-only" ? to : from, error);
  }
}

/** Copies the source to `to` and returns whether the copy was rebuilt. */
async function copyPages(source: Database, to: string, { isStep, log, signal }: CloneOptions): Promise<boolean> {
  // With a rollback journal, rebuilding would block all commits.
  if (isStep && journalMode(source) === "wal") {
    if (await rebuildDatabase(source, to, signal) === undefined) return true;
    makeDraft(to, statSync(source.path));
  }
  await copyDatabase(source, to, signal, () => log.warn(BEGINS_ANEW));
  return false;
}

function schemaChanged(from: string): MarmotError {
  return new MarmotError(
    `Cannot clone ${from}: its schema changed while pending changes were being read back from the stream. Try again.`,
    EXIT.refused,
  );
}

/**
 * Creates an empty file that grants no wider access than the source. If the file's group differs from the source's,
 * that group gets the source's permissions for other users.
 */
function makeDraft(path: string, source: Stats): void {
  try {
    removeDatabase(path);
    writeFileSync(path, "", { mode: OWNER_MAY });
    const ofGroup = statSync(path).gid === source.gid ? source.mode : source.mode << 3;
    chmodSync(path, OWNER_MAY | ofGroup & GROUP_MAY | source.mode & OTHERS_MAY);
  } catch (cause) {
    const reason = errorMessage(cause);
    throw new MarmotError(
      `Cannot create ${path}: ${reason}. Check the directory, its owner and its permissions.`,
      EXIT.database,
      {
        cause,
      },
    );
  }
}

/**
 * Removes the node ID and change log entries from the copy.
 * @param version The source's schema version before it was copied.
 * @returns The pending entries that the source must read back before the copy can be used, or undefined if the copy
 * contains a partially applied remote transaction.
 */
function prepareCopy(path: string, version: number, { isStep }: CloneOptions): PendingMarks | undefined {
  const copy = openDatabase(path);
  try {
    if (isStep) overwriteDeleted(copy);
    return transaction(copy, "IMMEDIATE", () => {
      if (readHalfApplied(copy).length > 0) return undefined;
      addOwnColumns(copy);
      const marks = pendingMarks(copy, version);
      dropEntries(copy);
      forgetIdentity(copy);
      return marks;
    });
  } finally {
    copy.close();
  }
}

/** Waits until the source has read back the pending entries, and returns its cursors at that time. */
function readBack(
  source: Database,
  marks: PendingMarks,
  running: () => boolean,
  options: CloneOptions,
): Promise<ReadonlyMap<number, Cursor>> {
  const isBack = () => stillPending(source, marks) === 0 ? readPositions(source) : undefined;
  return waitFor(isBack, running, options, {
    problem: "pending changes have not been read back from the stream",
    waiting: "waiting for the source to read back its pending changes",
  });
}

/** Waits for Marmot's internal tables. A starting node may print join instructions before it has created them. */
function untilTakenUp(source: Database, running: () => boolean, options: CloneOptions): Promise<true> {
  return waitFor(() => (hasOwnTables(source) && !isPartlyInstalled(source)) || undefined, running, options, {
    problem: "its internal tables have not been created",
    waiting: "waiting for the source to create its internal tables",
  });
}

/** Waits until the source finishes a large remote transaction that it applies in several parts (see --max-lock). */
function untilWhole(source: Database, running: () => boolean, options: CloneOptions): Promise<true> {
  return waitFor(() => readHalfApplied(source).length === 0 || undefined, running, options, {
    problem: "a large remote transaction is only partially applied",
    waiting: "waiting for the source to finish applying a large transaction",
  });
}

/** Polls until `check` returns a value other than undefined. Fails if Marmot is not running on the source. */
async function waitFor<T>(
  ask: () => T | undefined,
  running: () => boolean,
  { from, clock, log, signal }: CloneOptions,
  { problem, waiting }: { readonly problem: string; readonly waiting: string },
): Promise<T> {
  for (let saidAt = clock.now();;) {
    const answer = askedWhenFree(ask);
    if (answer !== undefined) return answer;
    if (!running()) {
      throw new MarmotError(
        `Cannot clone ${from}: ${problem}, and Marmot is not running on it. Start Marmot with access to its broker and try again.`,
        EXIT.refused,
      );
    }
    if (clock.now() - saidAt >= SAY_WAITING_MS) {
      log.info(waiting, { from });
      saidAt = clock.now();
    }
    await clock.sleep(POLL_MS, signal);
  }
}

/**
 * Records the source's cursors in the copy. The copy contains rows up to those positions, so it must stop if a stream
 * loses messages before them.
 */
function keepAhead(path: string, source: ReadonlyMap<number, Cursor>, { isStep }: CloneOptions): void {
  const copy = openDatabase(path);
  try {
    if (isStep) overwriteDeleted(copy);
    transaction(copy, "IMMEDIATE", () => writeAhead(copy, source));
  } finally {
    copy.close();
  }
}

/** Runs `check`, returning undefined if the database is locked so that the caller polls again. */
function askedWhenFree<T>(ask: () => T): T | undefined {
  try {
    return ask();
  } catch (error) {
    if (sqliteProblem(error) === "busy") return undefined;
    throw error;
  }
}
