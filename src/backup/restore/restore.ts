/** Restores a backup to a database file. No running cluster is needed. */
import {
  chmodSync,
  chownSync,
  existsSync,
  realpathSync,
  renameSync,
  rmSync,
  type Stats,
  statSync,
  writeFileSync,
} from "node:fs";
import { dirname, resolve } from "node:path";
import type { Database } from "../../core/database_interface.ts";
import { BrokerUnreachableError, EXIT, MarmotError } from "../../core/errors.ts";
import { commandProblem, DATABASE_FILES, isRunning } from "../../state/data_directory.ts";
import type { Log, Runtime } from "../../core/runtime_interface.ts";
import { openDatabase, sqliteProblem } from "../../sqlite/driver/connection.ts";
import { switchToWal } from "../../sqlite/driver/pragmas.ts";
import { checkIntegrity, eraseOwnTables, leaveWal } from "../../sqlite/copy/finalize_restore.ts";
import type { Store } from "../../core/store_interface.ts";
import { damaged, type Manifest, readPieces } from "../snapshot/manifest.ts";
import { findMoment, type Moment, type Wanted } from "./recovery_points.ts";
import type { IncompleteTable } from "../snapshot/table_reports.ts";
import { findStaleTables, mergeIncomplete } from "./completeness.ts";
import { fetchPieces, type Work } from "../snapshot/chunks.ts";

const DRAFT = ".marmot-restore";
const FILE_MODE = 0o600;
const BUSY_TIMEOUT_MS = 1_000;
const BESIDE = DATABASE_FILES.slice(1);
const UNCHECKED = "cannot fully check the restored database without the application's functions or collations";
const MOVED = "renamed the previous data directory because its broker holds the old cluster's changes";

/**
 * Matches integrity_check results that do not indicate a damaged backup: rows that violate constraints, which other
 * nodes may have written under an older schema, and full-text indexes that the application left out of date.
 */
const AS_IT_WAS =
  /^(CHECK constraint failed in|(NULL|non-\w+|NUMERIC|TEXT) value in|malformed inverted index|unable to validate the inverted)/;

export interface RestoreOptions {
  readonly store: Store;
  readonly to: string;
  readonly wanted: Wanted;
  /** Replaces an existing database, provided that it is not in use. */
  readonly force: boolean;
  /** Applies archived messages to the downloaded snapshot. Returns the tables with parked changes. */
  readonly replay: (draft: string, messages: NonNullable<Moment["messages"]>) => Promise<readonly string[]>;
  /** Called with the restored database before Marmot's internal tables are removed. */
  readonly inspect?: (draft: string) => void;
  readonly runtime: Pick<Runtime, "clock" | "log">;
  readonly signal: AbortSignal;
}

/** The restored recovery point and the tables that are incomplete in it. */
export interface Restored extends Moment {
  /** Tables that are missing remote changes, which were parked until a migration. */
  readonly behind: readonly string[];
  /** Every table that may differ from the database at that time, including the tables in `behind`. */
  readonly incomplete: readonly IncompleteTable[];
}

/**
 * Restores a recovery point as a plain SQLite database. Starting Marmot on it creates a new cluster.
 * @throws MarmotError. On failure, the database at `to` is unchanged.
 */
export async function restoreMoment(options: RestoreOptions): Promise<Restored> {
  const { store, runtime, signal, force } = options;
  // Resolve a symbolic link, so that its target is replaced and the link is preserved.
  const to = existsSync(options.to) ? realpathSync(options.to) : resolve(options.to);
  const moment = await findMoment(store, options.wanted, signal);
  const { snapshot, messages } = moment;
  requireFree(to, force);
  const stale = await findStaleTables(store, snapshot, options.wanted, signal);
  let { behind } = snapshot;
  await bringDatabase(to, snapshot, { store, ...runtime, signal }, async (draft) => {
    if (messages !== undefined) behind = await options.replay(draft, messages);
    options.inspect?.(draft);
    forgetMarmot(draft);
    await requireWhole(draft, snapshot, store, runtime.log, signal);
    const old = statSync(to, { throwIfNoEntry: false });
    if (old !== undefined) shareAs(old, draft, runtime.log);
    putAside(to, snapshot.id, runtime.log);
  });
  return { ...moment, behind, incomplete: mergeIncomplete(stale, behind) };
}

/** Predicts the result of a restore without downloading the snapshot, so without the changes that replay would park. */
export async function previewRestore(store: Store, wanted: Wanted, signal: AbortSignal): Promise<Restored> {
  const moment = await findMoment(store, wanted, signal);
  const { behind } = moment.snapshot;
  const stale = await findStaleTables(store, moment.snapshot, wanted, signal);
  return { ...moment, behind, incomplete: mergeIncomplete(stale, behind) };
}

/** Returns the temporary path at which the database for `to` is assembled. */
export function draftOf(to: string): string {
  return to + DRAFT;
}

/**
 * Downloads a snapshot to a temporary file and renames it atomically to `to`.
 * @param finish Called with the temporary path before the rename.
 * @throws MarmotError. If the error is transient, the temporary file is kept so that the download can resume.
 */
export async function bringDatabase(
  to: string,
  manifest: Manifest,
  work: Work,
  finish: (draft: string) => Promise<void>,
): Promise<void> {
  const draft = draftOf(to);
  try {
    // SQLite would apply a journal left by a killed attempt to the new pages.
    for (const suffix of BESIDE) rmSync(draft + suffix, { force: true });
    writeFileSync(draft, "", { mode: FILE_MODE, flag: "a" });
    await fetchPieces(draft, manifest, await readPieces(work.store, manifest, work.signal), work);
    await finish(draft);
    if (manifest.journal === "wal") withDatabase(draft, switchToWal);
    renameSync(draft, to);
  } catch (cause) {
    const error = isFull(cause) ? noSpace(to, cause) : cause;
    const isPassing = work.signal.aborted || error instanceof BrokerUnreachableError ||
      (error instanceof MarmotError && error.exitCode === EXIT.failure);
    if (!isPassing) rmSync(draft, { force: true });
    throw commandProblem(to, error);
  }
}

function isFull(error: unknown): boolean {
  return error instanceof Error && "code" in error && error.code === "ENOSPC";
}

function noSpace(to: string, cause: unknown): MarmotError {
  const advice = "Free some space and run the command again to resume.";
  return new MarmotError(`Cannot restore to ${to}: the disk is full. ${advice}`, EXIT.failure, { cause });
}

/** Gives the restored database the owner and permissions of the database that it replaces. */
function shareAs({ uid, gid, mode }: Stats, path: string, log: Log): void {
  try {
    chmodSync(path, mode);
    const { uid: ownUid, gid: ownGid } = statSync(path);
    if (uid !== ownUid || gid !== ownGid) chownSync(path, uid, gid);
  } catch (error) {
    log.warn("cannot preserve the previous database's owner and permissions", { reason: String(error) });
  }
}

export function requireFree(to: string, force: boolean): void {
  if (!existsSync(dirname(to))) {
    throw new MarmotError(`Cannot restore to ${to}: its directory does not exist.`, EXIT.database);
  }
  const there = DATABASE_FILES.map((suffix) => to + suffix).find((path) => existsSync(path));
  if (there === undefined || force) return;
  throw new MarmotError(
    `Cannot restore to ${to}: ${there} exists. Choose another path with --to, or use --force to replace it.`,
    EXIT.refused,
  );
}

function forgetMarmot(path: string): void {
  withDatabase(path, eraseOwnTables);
}

function withDatabase(path: string, action: (db: Database) => unknown): void {
  const db = openDatabase(path);
  try {
    action(db);
  } finally {
    db.close();
  }
}

async function requireWhole(
  path: string,
  { id }: Manifest,
  store: Store,
  log: Log,
  signal: AbortSignal,
): Promise<void> {
  const found = await checkIntegrity(path, signal).catch((error) => {
    if (sqliteProblem(error) !== "other") throw error;
    log.warn(UNCHECKED, { reason: (error as Error).message });
    return [];
  });
  const damage = found.find((reason) => !AS_IT_WAS.test(reason));
  if (damage !== undefined) throw damaged(store, id, `the SQLite integrity check failed (${damage})`);
  if (found.length > 0) {
    log.warn("backup contains constraint violations or an outdated full-text index; restored unchanged", {
      found: found.join("; "),
    });
  }
}

/**
 * Prepares to replace the database by removing its journal files and renaming its data directory. Fails if the database
 * is in use: the application would keep writing to an unlinked file, and its WAL would be mistaken for the new
 * database's WAL.
 */
function putAside(to: string, id: string, log: Log): void {
  const place = { dbPath: to, folder: `${to}-marmot`, created: false };
  const inUse = (who: string) => new MarmotError(`Cannot replace ${to}: ${who}. Stop it first.`, EXIT.refused);
  if (isRunning(place)) throw inUse("Marmot is running on it");
  if (existsSync(to)) {
    const old = openDatabase(to, { busyTimeoutMs: BUSY_TIMEOUT_MS });
    try {
      leaveWal(old);
    } catch (error) {
      const problem = sqliteProblem(error);
      if (problem === "busy") throw inUse("an application has it open");
      // Replacing a corrupt database is a normal reason to restore.
      if (problem !== "corrupt" && problem !== "not a database") throw error;
    } finally {
      old.close();
    }
  }
  for (const suffix of BESIDE) rmSync(to + suffix, { force: true });
  if (!existsSync(place.folder)) return;
  const kept = `${place.folder}-before-${id}`;
  renameSync(place.folder, kept);
  log.warn(MOVED, { folder: kept });
}
