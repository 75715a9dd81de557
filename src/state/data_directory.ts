/** Locates, locks and opens a node's database file and its data directory, `<db>-marmot`. */
import {
  chmodSync,
  chownSync,
  existsSync,
  ftruncateSync,
  openSync,
  readdirSync,
  realpathSync,
  statSync,
  writeFileSync,
} from "node:fs";
import { hostname } from "node:os";
import { basename, dirname, join } from "node:path";
import process from "node:process";
import { didYouMean } from "../config/suggest.ts";
import type { Database } from "../core/database_interface.ts";
import { errorMessage, EXIT, MarmotError, unlessFailing } from "../core/errors.ts";
import { rmSync } from "../runtime/file_entries.ts";
import {
  closeOnExit,
  PRIVATE_DIRECTORY_MODE,
  PRIVATE_FILE_MODE,
  readFileSize,
  readIfExists,
} from "../runtime/files.ts";
import {
  COMMAND_BUSY_TIMEOUT_MS,
  type ConnectionOptions,
  isReplaced,
  openDatabase,
  sqliteProblem,
} from "../sqlite/driver/connection.ts";
import { closeKeepingEmptyWal, createWalFiles, hasEmptyWal, hasReadOnlyUsers } from "../sqlite/driver/wal_files.ts";
import type { Clock, Log } from "../core/runtime_interface.ts";
import {
  disableAutoCheckpoint,
  disableCheckConstraints,
  enableSecureDelete,
  journalMode,
  lockFile,
  switchToWal,
  syncAtCheckpoints,
} from "../sqlite/driver/pragmas.ts";
import { createDirectoryDurably, writeFileAtomic } from "../runtime/atomic_file.ts";
import { keepOwner } from "../runtime/inherited_owner.ts";
import { describeOwner } from "../runtime/permissions.ts";
import { markDamaged } from "./damage_marker.ts";
import { originalPath } from "../runtime/original_database.ts";
import { type DatabasePaths, requireVisible, resolveDatabasePaths } from "./database_paths.ts";
import { hasInternalTables } from "../sqlite/catalog/internal_tables.ts";

/** Keeps the data directory, with its keys and history, out of a Git repository around it. */
export const GIT_IGNORE_FILE = ".gitignore";
const GROUP_WRITE_BIT = 0o020;
/** `marmot status` briefly holds the data directory's lock. Wait, so as not to mistake it for a running node. */
export const LOCK_TIMEOUT_MS = 500;
/** A large file is truncated in steps of this size, with a pause after each step so that commits can proceed. */
const TRUNCATE_STEP_BYTES = 32 * 1024 * 1024;
const TRUNCATE_PAUSE_MS = 10;
const GROUP_ACCESS_WARNING =
  "cannot set the WAL file's group, so users with group access cannot write to the database while Marmot has " +
  "it open; add Marmot's user to the database file's group";

/** The location of a node's database and data directory. */
export interface NodePlace extends DatabasePaths {
  /** True if the database file did not exist and was just created. */
  readonly created: boolean;
}

/** Suffixes of a database's files. SQLite uses these files even if another database left them behind. */
export const DATABASE_FILE_SUFFIXES: readonly string[] = ["", "-wal", "-shm", "-journal"];

export function removeDatabase(path: string): void {
  for (const suffix of DATABASE_FILE_SUFFIXES) rmSync(path + suffix, { force: true });
}

/**
 * Removes a possibly large database without stalling writers on the same file system.
 *
 * Freeing gigabytes at once blocks commits, for half a second with 4 GB on ext4, so the file is truncated in steps. It
 * is unlinked first, so nothing remains if Marmot is killed and a new file at the same path is not affected.
 */
export async function removeDatabaseGradually(path: string, clock: Clock, signal: AbortSignal): Promise<void> {
  let size = readFileSize(path);
  if (size <= TRUNCATE_STEP_BYTES) return removeDatabase(path);
  using file = closeOnExit(openSync(path, "r+"));
  removeDatabase(path);
  while (size > TRUNCATE_STEP_BYTES && !signal.aborted) {
    size -= TRUNCATE_STEP_BYTES;
    ftruncateSync(file.descriptor, size);
    await clock.sleep(TRUNCATE_PAUSE_MS, new AbortController().signal);
  }
}

/** Returns the node's display name. A cloned machine can have the same one; see `identifyLockHolder`. */
export function formatNodeName(dbPath: string): string {
  return `${hostname()}:${dbPath}`;
}

/** Suggests a file with a similar name, other than those that SQLite and Marmot keep next to a database. */
function suggestDatabase(path: string): string {
  try {
    const names = readdirSync(dirname(path)).filter((name) => !/-(wal|shm|journal|marmot)$|\.marmot-/.test(name));
    return didYouMean(basename(path), names.filter((name) => name !== basename(path)));
  } catch {
    // The error about the database also covers a missing or unreadable directory.
    return "";
  }
}

/**
 * Resolves the path of a database. If the file is missing and `create` is true, it creates an empty one.
 * @throws MarmotError (database) if the path does not exist or is not a regular file.
 */
export function findDatabase(path: string, create: boolean): NodePlace {
  const created = !existsSync(path);
  // A maintenance command may delete the file before it writes a new one.
  if (created && existsSync(originalPath(path))) return { ...resolveDatabasePaths(path), created: false };
  if (created) {
    requireVisible(path);
    if (!create) {
      const wait = describeWaitForDatabase(path);
      if (wait !== undefined) throw new MarmotError(`${wait}, so ${path} does not exist yet.`, EXIT.database);
      throw new MarmotError(
        `Cannot open ${path}: the file does not exist.${suggestDatabase(path)} Use --join INVITATION to download ` +
          "it from a cluster, or --create to restore it from --store. Without a backup, that creates an empty database.",
        EXIT.database,
      );
    }
    if (!existsSync(dirname(join(path)))) {
      throw new MarmotError(
        `Cannot create ${path}: its directory does not exist. Create the directory first.`,
        EXIT.database,
      );
    }
    withErrorContext(`Cannot create ${path}`, path, () => openDatabase(path).close());
    withErrorContext(`Cannot create ${path}`, path, () => writeFileSync(path, "", { flag: "a" }));
  }
  const dbPath = realpathSync(path);
  if (!statSync(dbPath).isFile()) {
    throw new MarmotError(
      `Cannot open ${path}: it is not a regular file. Specify the path of a SQLite database.`,
      EXIT.database,
    );
  }
  keepOwner(`${dbPath}-marmot`);
  return { dbPath, folder: `${dbPath}-marmot`, created };
}

/**
 * Checks that the file is a SQLite database. Call this before creating the data directory.
 * @throws MarmotError (database) if the file is encrypted or is not a SQLite database.
 */
export function requireSqlite({ dbPath }: NodePlace): void {
  try {
    using db = openDatabase(dbPath, { readOnly: true });
    journalMode(db);
  } catch (error) {
    // Other errors may be transient.
    if (sqliteProblem(error) === "not a database") throw toDatabaseError(dbPath, error);
  }
}

/** Removes the database file if it is empty, so that a failed start does not leave a newly created file behind. */
export function removeIfEmpty({ dbPath }: NodePlace): void {
  if (statSync(dbPath, { throwIfNoEntry: false })?.size === 0) rmSync(dbPath);
}

export function createDataDirectory({ folder }: Pick<NodePlace, "folder">): void {
  const context = `Cannot use the data directory ${folder}, which holds Marmot's lock and the broker's files`;
  withErrorContext(context, folder, () => {
    createDirectoryDurably(folder);
    chmodSync(folder, PRIVATE_DIRECTORY_MODE);
  });
  keepOwner(folder);
  const ignoreFile = join(folder, GIT_IGNORE_FILE);
  // A full disk must not prevent the start, and the next one tries again.
  if (readFileSize(ignoreFile) === 0) unlessFailing(() => writeFileAtomic(ignoreFile, "*\n", { sync: false }));
}

/** Ensures that only one Marmot process runs on a database. The operating system releases it when the process exits. */
export interface NodeLock {
  release(): void;
}

export function lockFilePath({ folder }: NodePlace): string {
  return join(folder, "lock");
}

/**
 * Acquires the node lock, or returns undefined if another process holds it.
 * @param waitMs How long to wait for a node that is exiting. If it is positive, a slow `isRunning` in another process
 * is always waited for.
 */
export function tryLockNode(place: NodePlace, waitMs = 0): NodeLock | undefined {
  for (;;) {
    const lock = openLock(lockFilePath(place), waitMs, lockFile);
    if (lock !== undefined || waitMs === 0 || isRunning(place)) return lock;
  }
}

/** Creates and locks the data directory. @param conflict the database's path and the reason, for the error */
export function lockForStart(place: NodePlace, conflict: string): NodeLock {
  createDataDirectory(place);
  const lock = tryLockNode(place, LOCK_TIMEOUT_MS);
  if (lock === undefined) throw new MarmotError(`Cannot start on ${conflict}. Stop that process first.`, EXIT.conflict);
  return lock;
}

function openLock(path: string, waitMs: number, acquire: (lock: Database) => unknown): NodeLock | undefined {
  const lock = withErrorContext(`Cannot lock ${path}`, path, () => openDatabase(path, { busyTimeoutMs: waitMs }));
  try {
    withErrorContext(`Cannot lock ${path}`, path, () => chmodSync(path, PRIVATE_FILE_MODE));
    acquire(lock);
    return { release: () => lock.close() };
  } catch (error) {
    lock.close();
    if (sqliteProblem(error) === "busy") return undefined;
    throw toDatabaseError(path, error) ?? error;
  }
}

/**
 * Returns true if Marmot is running on this database.
 * @throws MarmotError (database) if the data directory is not accessible.
 */
export function isRunning(place: NodePlace): boolean {
  const path = lockFilePath(place);
  const found = withErrorContext(
    `Cannot determine whether Marmot is running on ${place.dbPath}`,
    path,
    () => statSync(path, { throwIfNoEntry: false }),
  );
  if (found === undefined) return false;
  // A read takes only a shared lock, which neither a starting node nor another probe mistakes for a running node.
  const lock = openLock(path, 0, journalMode);
  lock?.release();
  return lock === undefined;
}

export function startupMarkerPath(folder: string): string {
  return join(folder, "starting");
}

/** Returns what a starting node is doing, or undefined if it has started or is not running. */
export function readStartupStep(place: NodePlace): string | undefined {
  const path = startupMarkerPath(place.folder);
  return existsSync(path) && isRunning(place) ? readIfExists(path) : undefined;
}

export function describeStartup(step: string): string {
  return `Marmot is still starting (${step})`;
}

/** Says what a node is doing that has yet to create, download or restore this missing file. */
export function describeWaitForDatabase(path: string): string | undefined {
  if (existsSync(path) || !existsSync(dirname(path))) return undefined;
  const step = readStartupStep({ ...resolveDatabasePaths(path), created: false });
  return step && describeStartup(step);
}

const PROBLEM_MESSAGES: Partial<Record<ReturnType<typeof sqliteProblem>, string>> = {
  "not a database": "it is not a SQLite database, or it is encrypted. Marmot requires an unencrypted SQLite file.",
  "corrupt": "it is corrupt. Check it with `PRAGMA integrity_check` and restore a backup. In a cluster, you can " +
    "instead move the file and its -wal file aside, and the node will fetch the database from the other nodes.",
  "read-only": "it is not writable, and Marmot must add its tables and triggers to it.",
  "cannot open": "it cannot be opened.",
  "full": "the disk is full.",
  "input/output": "the disk reported an I/O error.",
};

/**
 * Converts a SQLite error about a database file to a user-facing error. Returns undefined for other errors, including
 * lock conflicts, which are transient. Every check reports its failure this way, so it also tells the node of damage.
 */
export function toDatabaseError(path: string, error: unknown): MarmotError | undefined {
  if (error instanceof MarmotError) return error;
  if (sqliteProblem(error) === "corrupt") markDamaged(path);
  const problem = PROBLEM_MESSAGES[sqliteProblem(error)];
  if (problem === undefined) return undefined;
  const owner = isAccessDenied(error) ? ` ${describeOwner(path, [`${path}-wal`, `${path}-shm`])}` : "";
  return new MarmotError(`Cannot use ${path}: ${problem}${owner}`, EXIT.database, { cause: error });
}

/** SQLite reports no cause, but a file's permissions are the usual one. */
function isAccessDenied(error: unknown): boolean {
  return ["read-only", "cannot open"].includes(sqliteProblem(error));
}

/** Like `toDatabaseError`, but also converts lock conflicts, because commands wait only briefly for a lock. */
export function toCommandError(path: string, error: unknown): unknown {
  if (error instanceof MarmotError || sqliteProblem(error) !== "busy") return toDatabaseError(path, error) ?? error;
  const reason = "another process holds the database lock. Try again after the lock is released, or stop that process.";
  return new MarmotError(`Cannot use ${path}: ${reason}`, EXIT.database, { cause: error });
}

/**
 * Runs a command's synchronous `action` on an existing database.
 * @throws MarmotError (database) if the file is missing, unusable or locked.
 */
export function withDatabase<T>(dbPath: string, options: ConnectionOptions, action: (db: Database) => T): T {
  const { dbPath: path } = findDatabase(dbPath, false);
  try {
    using db = openDatabase(path, { busyTimeoutMs: COMMAND_BUSY_TIMEOUT_MS, ...options });
    return action(db);
  } catch (error) {
    throw toCommandError(path, error);
  }
}

/** Opens a database for applying changes, with CHECK constraints disabled. It leaves no deleted value in free space. */
export function openForReplication({ dbPath }: NodePlace): Database {
  let db: Database | undefined;
  try {
    db = openDatabase(dbPath);
    disableCheckConstraints(db);
    enableSecureDelete(db);
    return db;
  } catch (error) {
    db?.close();
    throw toDatabaseError(dbPath, error) ?? error;
  }
}

/**
 * Gives the -wal and -shm files the same group as the database file.
 *
 * SQLite copies the database's mode to these files, but copies its owner and group only when running as root. Otherwise
 * they get the creating user's group, and users who write to the database through its group would lose access.
 */
export function shareWithGroup(db: Database, log: Log): void {
  // Querying the journal mode reads the database, which creates the two files.
  if (journalMode(db) === "wal") shareWalFiles(db.path, log);
}

/**
 * Closes a node's last connection so that users who could read the database beside it can still do so.
 * @param flushWal tries to empty the WAL. If a reader prevents that, the files are missing for an instant.
 */
export function closeForReaders(db: Database, flushWal: () => void, log: Log): void {
  const { path } = db;
  if (isReplaced(db) || !existsSync(`${path}-wal`) || !hasReadOnlyUsers(path)) return db.close();
  if (!hasEmptyWal(path)) flushWal();
  closeKeepingEmptyWal(path, () => db.close());
  if (existsSync(`${path}-wal`)) return;
  try {
    createWalFiles(path);
    shareWalFiles(path, log);
  } catch (error) {
    log.warn("users without write access cannot read the database until Marmot starts", {
      reason: errorMessage(error),
    });
  }
}

function shareWalFiles(dbPath: string, log: Log): void {
  const { gid, mode } = statSync(dbPath);
  for (const path of [`${dbPath}-wal`, `${dbPath}-shm`]) {
    const stats = statSync(path, { throwIfNoEntry: false });
    if (stats === undefined || stats.gid === gid || stats.uid !== process.geteuid?.()) continue;
    try {
      chownSync(path, stats.uid, gid);
    } catch {
      // Only a member of a group can assign a file to it.
      if ((mode & GROUP_WRITE_BIT) !== 0) log.warn(GROUP_ACCESS_WARNING, { file: path });
    }
  }
}

/**
 * Configures the connection for the database's journal mode, and warns if it uses a rollback journal.
 * @param wal Whether to switch the database to WAL mode. Always true for a database that Marmot created.
 */
export function configureJournal(db: Database, wal: boolean, log: Log): void {
  const mode = journalMode(db);
  if (mode !== "wal" && !wal) {
    log.warn(
      "database uses a rollback journal, so readers and writers block each other; use --wal to switch to WAL mode, " +
        "in which containers must mount its directory, never only the file",
      { mode },
    );
    return;
  }
  if (mode !== "wal") {
    // The switch outlasts a failed start and a cleanup, after which it would look like the application's choice.
    if (!hasSwitchedToWal(db)) writeFileAtomic(walSwitchPath(db), "");
    switchToWal(db);
    log.info("switched the database to WAL mode", { before: mode });
  }
  syncAtCheckpoints(db);
  disableAutoCheckpoint(db);
  shareWithGroup(db, log);
}

/** Returns true if this node has ever switched the database to WAL mode. */
export function hasSwitchedToWal(db: Database): boolean {
  return existsSync(walSwitchPath(db));
}

function walSwitchPath({ path }: Database): string {
  return join(resolveDatabasePaths(path).folder, "switched-to-wal");
}

function withErrorContext<T>(context: string, path: string, action: () => T): T {
  try {
    return action();
  } catch (error) {
    const advice = isAccessDenied(error) ? describeOwner(path) : "Check the directory.";
    throw new MarmotError(`${context}: ${errorMessage(error)}. ${advice}`, EXIT.database, { cause: error });
  }
}

/** Returns whether the file exists and is empty, as SQLite leaves a new database before the first write. */
export function isEmptyFile(path: string): boolean {
  return statSync(path, { throwIfNoEntry: false })?.size === 0;
}

export function hasFile(dbPath: string): boolean {
  return existsSync(dbPath) && !isEmptyFile(dbPath);
}

export function isReplicated(dbPath: string): boolean {
  return withDatabase(dbPath, { readOnly: true }, hasInternalTables);
}
