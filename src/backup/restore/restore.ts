/** Makes a database from a snapshot, without a running cluster. */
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
const UNCHECKED =
  "not everything in the restored database can be checked without the application's functions or collations";
const MOVED =
  "the folder of the database that was there is kept under another name: its broker has the changes of the old cluster";

/**
 * What integrity_check says of rows that the schema forbids, which other nodes may have written under an older one, and of
 * full-text indexes that the application did not keep in step.
 */
const AS_IT_WAS =
  /^(CHECK constraint failed in|(NULL|non-\w+|NUMERIC|TEXT) value in|malformed inverted index|unable to validate the inverted)/;

export interface RestoreOptions {
  readonly store: Store;
  readonly to: string;
  readonly wanted: Wanted;
  /** replace a database that is there, and that nobody has open */
  readonly force: boolean;
  /** lays changes on the snapshot's database. @returns tables that can't take them */
  readonly replay: (draft: string, messages: NonNullable<Moment["messages"]>) => Promise<readonly string[]>;
  /** sees the database with all that is Marmot's still in it */
  readonly inspect?: (draft: string) => void;
  readonly runtime: Pick<Runtime, "clock" | "log">;
  readonly signal: AbortSignal;
}

/** A moment, and what is missing in it. */
export interface Restored extends Moment {
  /** tables without changes of other nodes, which waited for a migration */
  readonly behind: readonly string[];
  /** every table that may differ from the database at that time, including those in `behind` */
  readonly incomplete: readonly IncompleteTable[];
}

/**
 * The restored database is an ordinary one: a Marmot that is started on it begins a new cluster.
 * @throws MarmotError; `to` is as it was then
 */
export async function restoreMoment(options: RestoreOptions): Promise<Restored> {
  const { store, runtime, signal, force } = options;
  // a link stays one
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

/** Where a database is until it is whole. */
export function draftOf(to: string): string {
  return to + DRAFT;
}

/**
 * Fetches the database of a snapshot, and puts it at its place in one step.
 * @param finish called with the path of what was fetched, right before
 * @throws MarmotError; what was fetched stays beside `to` if trying again may help
 */
export async function bringDatabase(
  to: string,
  manifest: Manifest,
  work: Work,
  finish: (draft: string) => Promise<void>,
): Promise<void> {
  const draft = draftOf(to);
  try {
    // a journal of an attempt that was killed would be played back over the new pages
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
  const advice = "Make room, and start it again: it continues where it was.";
  return new MarmotError(`Cannot restore to ${to}: the disk is full. ${advice}`, EXIT.failure, { cause });
}

/** Whoever could use the database that was there can use the new one. */
function shareAs({ uid, gid, mode }: Stats, path: string, log: Log): void {
  try {
    chmodSync(path, mode);
    const { uid: ownUid, gid: ownGid } = statSync(path);
    if (uid !== ownUid || gid !== ownGid) chownSync(path, uid, gid);
  } catch (error) {
    log.warn("the restored database has another owner than the old one", { reason: String(error) });
  }
}

export function requireFree(to: string, force: boolean): void {
  if (!existsSync(dirname(to))) {
    throw new MarmotError(`Cannot restore to ${to}: its folder does not exist.`, EXIT.database);
  }
  const there = DATABASE_FILES.map((suffix) => to + suffix).find((path) => existsSync(path));
  if (there === undefined || force) return;
  throw new MarmotError(
    `Cannot restore to ${to}: ${there} exists. Give another path with --to, or --force to replace it.`,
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
  if (damage !== undefined) throw damaged(store, id, `SQLite finds it damaged (${damage})`);
  if (found.length > 0) {
    log.warn("rows break constraints, or a full-text index is not in step, as it was", { found: found.join("; ") });
  }
}

/**
 * Makes room for the restored database. An application that had the old one open would go on writing to a file without a name,
 * and its WAL would be taken for the new one's.
 */
function putAside(to: string, id: string, log: Log): void {
  const place = { dbPath: to, folder: `${to}-marmot`, created: false };
  const inUse = (who: string) => new MarmotError(`Cannot replace ${to}: ${who}. Stop it first.`, EXIT.refused);
  if (isRunning(place)) throw inUse("a Marmot runs on it");
  if (existsSync(to)) {
    const old = openDatabase(to, { busyTimeoutMs: BUSY_TIMEOUT_MS });
    try {
      leaveWal(old);
    } catch (error) {
      const problem = sqliteProblem(error);
      if (problem === "busy") throw inUse("an application has it open");
      // a damaged one is what is to be replaced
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
