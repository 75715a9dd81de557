/** Where a node lives: its database file, and the folder beside it. */
import {
  chmodSync,
  chownSync,
  closeSync,
  existsSync,
  ftruncateSync,
  mkdirSync,
  openSync,
  readFileSync,
  realpathSync,
  rmSync,
  statSync,
  writeFileSync,
} from "node:fs";
import { hostname } from "node:os";
import { dirname, join } from "node:path";
import process from "node:process";
import type { Database } from "../core/database_interface.ts";
import { errorMessage, EXIT, MarmotError } from "../core/errors.ts";
import { openDatabase, sqliteProblem } from "../sqlite/driver/connection.ts";
import type { Clock, Log } from "../core/runtime_interface.ts";
import {
  checkpointByHand,
  journalMode,
  lockFile,
  skipChecks,
  switchToWal,
  syncAtCheckpoints,
} from "../sqlite/driver/pragmas.ts";

const FOLDER_MODE = 0o700;
const FILE_MODE = 0o600;
const GROUP_WRITES = 0o020;
/** So much of a large file is freed at a time, and commits have their turn for so long, ms */
const CUT_BYTES = 32 * 1024 * 1024;
const CUT_PAUSE_MS = 10;
const NOT_SHARED =
  "who may write to the database by its group can't while Marmot has it open: make Marmot's user a member of that group";

export interface NodePlace {
  /** real path of the database file */
  readonly dbPath: string;
  /** `<db>-marmot`, 0700 */
  readonly folder: string;
  /** the file was not there before */
  readonly created: boolean;
}

/** A database, and what SQLite takes for a part of it when it lies there, also if another one left it */
export const DATABASE_FILES: readonly string[] = ["", "-wal", "-shm", "-journal"];

export function removeDatabase(path: string): void {
  for (const suffix of DATABASE_FILES) rmSync(path + suffix, { force: true });
}

/**
 * Removes a database that may be large, beside one that is in use. Where a file system frees gigabytes at one go, commits wait for
 * that, for half a second with ext4 and 4 GB: so the file is cut shorter first. It has lost its name by then: nothing of it stays if
 * Marmot is killed, and what somebody else puts there meanwhile is not cut.
 */
export async function removeBesideWriters(path: string, clock: Clock, signal: AbortSignal): Promise<void> {
  const never = new AbortController().signal;
  let size = statSync(path, { throwIfNoEntry: false })?.size ?? 0;
  if (size <= CUT_BYTES) return removeDatabase(path);
  const file = openSync(path, "r+");
  try {
    removeDatabase(path);
    while (size > CUT_BYTES && !signal.aborted) {
      size -= CUT_BYTES;
      ftruncateSync(file, size);
      await clock.sleep(CUT_PAUSE_MS, never);
    }
  } finally {
    closeSync(file);
  }
}

/** Names the place for the lease: no other process can be at it while its lock is held. */
export function holderOf({ dbPath }: NodePlace): string {
  return `${hostname()}:${dbPath}`;
}

/**
 * Finds the database file (makes an empty one with `create`).
 * @throws MarmotError (database) when there is none, or it is something else
 */
export function findDatabase(path: string, create: boolean): NodePlace {
  const created = !existsSync(path);
  if (created) {
    if (!create) {
      throw new MarmotError(
        `Cannot open ${path}: there is no such file. --create starts with an empty database.`,
        EXIT.database,
      );
    }
    if (!existsSync(dirname(join(path)))) {
      throw new MarmotError(`Cannot create ${path}: its folder does not exist.`, EXIT.database);
    }
    attempt(`Cannot create ${path}`, () => openDatabase(path).close());
    attempt(`Cannot create ${path}`, () => writeFileSync(path, "", { flag: "a" }));
  }
  const dbPath = realpathSync(path);
  if (!statSync(dbPath).isFile()) {
    throw new MarmotError(`Cannot open ${path}: it is not a file. Give the path of a SQLite database.`, EXIT.database);
  }
  return { dbPath, folder: `${dbPath}-marmot`, created };
}

/** Before anything is made beside it. @throws MarmotError (database) for a file that is none of SQLite's, or is encrypted */
export function requireSqlite({ dbPath }: NodePlace): void {
  try {
    const db = openDatabase(dbPath, { readOnly: true });
    try {
      journalMode(db);
    } finally {
      db.close();
    }
  } catch (error) {
    // whatever else is wrong with it may pass
    if (sqliteProblem(error) === "not a database") throw databaseProblem(dbPath, error);
  }
}

/** A start that failed leaves no database behind that it made. */
export function removeIfEmpty({ dbPath }: NodePlace): void {
  if (statSync(dbPath, { throwIfNoEntry: false })?.size === 0) rmSync(dbPath);
}

export function makeFolder({ folder }: NodePlace): void {
  attempt(`Cannot use the folder ${folder}, where Marmot keeps its lock and the broker's files`, () => {
    mkdirSync(folder, { recursive: true, mode: FOLDER_MODE });
    chmodSync(folder, FOLDER_MODE);
  });
}

/** Held by the one Marmot that works on a database. The operating system lets go of it when the process ends. */
export interface PlaceLock {
  release(): void;
}

/**
 * @param waitMs for a process that only asks whether a Marmot runs, and holds the lock for a moment to find out
 * @returns undefined when another process holds it
 */
export function lockPlace({ folder }: NodePlace, waitMs = 0): PlaceLock | undefined {
  const path = join(folder, "lock");
  const lock = attempt(`Cannot lock ${path}`, () => openDatabase(path, { busyTimeoutMs: waitMs }));
  try {
    attempt(`Cannot lock ${path}`, () => chmodSync(path, FILE_MODE));
    lockFile(lock);
    return { release: () => lock.close() };
  } catch (error) {
    lock.close();
    if (sqliteProblem(error) === "busy") return undefined;
    throw databaseProblem(path, error) ?? error;
  }
}

/** Is a Marmot at work on this database? @throws MarmotError (database) for who may not look into its folder */
export function isRunning(place: NodePlace): boolean {
  const path = join(place.folder, "lock");
  const found = attempt(
    `Cannot tell whether a Marmot runs on ${place.dbPath}`,
    () => statSync(path, { throwIfNoEntry: false }),
  );
  if (found === undefined) return false;
  const lock = lockPlace(place);
  lock?.release();
  return lock === undefined;
}

const PROBLEMS: Partial<Record<ReturnType<typeof sqliteProblem>, string>> = {
  "not a database": "it is not a SQLite database, or it is encrypted. Marmot needs a plain SQLite file.",
  "corrupt":
    "it is damaged. Check it with `PRAGMA integrity_check` and restore a backup. A node of a cluster gets the " +
    "database of the others if the file is moved away, with its -wal.",
  "read-only":
    "it can't be written to. Marmot adds its tables and triggers to it: check the owner and mode of the file and its folder.",
  "cannot open": "it can't be opened. Check the owner and mode of the file and its folder.",
  "full": "the disk is full.",
  "input/output": "the disk gave an error.",
};

/** The user's words for what SQLite says of a database file; undefined for a lock, which passes. */
export function databaseProblem(path: string, error: unknown): MarmotError | undefined {
  if (error instanceof MarmotError) return error;
  const problem = PROBLEMS[sqliteProblem(error)];
  return problem === undefined
    ? undefined
    : new MarmotError(`Cannot use ${path}: ${problem}`, EXIT.database, { cause: error });
}

/** The same for a command that does not wait for long, to which a lock is a problem as well. */
export function commandProblem(path: string, error: unknown): unknown {
  if (sqliteProblem(error) !== "busy") return databaseProblem(path, error) ?? error;
  const reason = "another process holds its lock. Try again once that lets go, or end it.";
  return new MarmotError(`Cannot use ${path}: ${reason}`, EXIT.database, { cause: error });
}

/** Opens a database that Marmot will write to, after a look at whether it is one. */
export function openReplicated({ dbPath }: NodePlace): Database {
  let db: Database | undefined;
  try {
    db = openDatabase(dbPath);
    skipChecks(db);
    return db;
  } catch (error) {
    db?.close();
    throw databaseProblem(dbPath, error) ?? error;
  }
}

/**
 * SQLite gives -wal and -shm the database's mode, but its owner and group only where root makes them. Made by anybody else
 * they have that user's own group, and whoever may write to the database by its group could write no more.
 */
export function shareWithGroup(db: Database, log: Log): void {
  // reads the database: that makes them
  if (journalMode(db) !== "wal") return;
  const { gid, mode } = statSync(db.path);
  for (const path of [`${db.path}-wal`, `${db.path}-shm`]) {
    const made = statSync(path, { throwIfNoEntry: false });
    if (made === undefined || made.gid === gid || made.uid !== process.geteuid?.()) continue;
    try {
      chownSync(path, made.uid, gid);
    } catch {
      // only a member of a group may give it a file
      if ((mode & GROUP_WRITES) !== 0) log.warn(NOT_SHARED, { file: path });
    }
  }
}

/** @param wal switch the database to WAL: nobody is asked about one that Marmot has made */
export function useJournal(db: Database, wal: boolean, log: Log): void {
  const mode = journalMode(db);
  if (mode !== "wal" && !wal) {
    log.warn(
      "the database uses a rollback journal: readers and writers wait for each other; --wal switches it to WAL",
      { mode },
    );
    return;
  }
  if (mode !== "wal") {
    switchToWal(db);
    log.info("switched the database to WAL", { before: mode });
  }
  syncAtCheckpoints(db);
  checkpointByHand(db);
  shareWithGroup(db, log);
}

export function readIfThere(path: string): string | undefined {
  const bytes = readBytesIfThere(path);
  return bytes === undefined ? undefined : new TextDecoder().decode(bytes);
}

export function readBytesIfThere(path: string): Uint8Array | undefined {
  try {
    return readFileSync(path);
  } catch (error) {
    if ((error as { code?: string }).code === "ENOENT") return undefined;
    throw error;
  }
}

function attempt<T>(what: string, action: () => T): T {
  try {
    return action();
  } catch (error) {
    const detail = errorMessage(error);
    throw new MarmotError(`${what}: ${detail}. Check the owner and mode of the folder.`, EXIT.database, {
      cause: error,
    });
  }
}
