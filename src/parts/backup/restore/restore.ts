/** Restores a backup to a database file. No running cluster is needed. */
import { existsSync, realpathSync, statSync, truncateSync } from "node:fs";
import { resolve } from "node:path";
import { errorMessage, EXIT, MarmotError } from "../../../core/errors.ts";
import { formatBytes } from "../../../core/format.ts";
import { readFreeBytes } from "../../../runtime/free_space.ts";
import { isRunning, removeDatabase, toCommandError } from "../../../state/data_directory.ts";
import { withProgress } from "../../../core/progress.ts";
import type { Log, Runtime } from "../../../core/runtime_interface.ts";
import { isStatementRejected, openDatabase, sqliteProblem } from "../../../sqlite/driver/connection.ts";
import { journalMode, switchToWal } from "../../../sqlite/driver/pragmas.ts";
import { checkIntegrity, disableWal, eraseInternalTables, isDamage } from "../../../sqlite/copy/finalize_restore.ts";
import { fold } from "../../../sqlite/driver/quote.ts";
import {
  listUntriggeredIndexes,
  matchesContent,
  REBUILD_ADVICE,
  rebuildSql,
} from "../../../sqlite/catalog/derived_tables.ts";
import { readFormerBlocks } from "../../../sqlite/metadata/former_ids.ts";
import type { IdBlocks } from "../../../sqlite/metadata/id_blocks.ts";
import type { Store } from "../../../core/store_interface.ts";
import { damagedSnapshotError, type Manifest } from "../../../snapshot/manifest.ts";
import { findRecoveryPoint, type RecoveryPoint, type RecoveryTarget } from "./recovery_points.ts";
import { findStaleTables, mergeIncomplete, omitMigrated, type ReplayResult } from "./completeness.ts";
import { renameDurably } from "../../../runtime/atomic_file.ts";
import { withIntactSnapshot } from "./intact_snapshot.ts";
import { giveToDirectoryOwner } from "../../../runtime/file_owner.ts";
import { overwriteDatabase } from "../../../sqlite/copy/online_copy.ts";
import type { IncompleteTable } from "../../../snapshot/table_changes.ts";
import { checkDestination, restoreTempPath, stageSnapshot } from "../../../snapshot/download.ts";

const REPLACE_BUSY_TIMEOUT_MS = 1_000;
/** Covers the page numbers and checksums in a journal. */
const JOURNAL_OVERHEAD = 1.02;
const UNCHECKED_WARNING = "cannot fully check the restored database without the application's functions or collations";
const OUTDATED_INDEX_WARNING =
  `the restored search index is that of the snapshot, and may be outdated; ${REBUILD_ADVICE}`;
const COPY_WARNING =
  "the cluster went on after the last change in this store. That is normal in a copy that was made " +
  "while the cluster was writing; otherwise, the store has lost its newest files";
const DIRECTORY_RENAMED_WARNING =
  "renamed the previous data directory because its broker holds the old cluster's changes";

export interface RestoreOptions {
  readonly store: Store;
  readonly to: string;
  readonly target: RecoveryTarget;
  /** The recovery point for `target`, if it has been chosen already. The store may have grown since. */
  readonly point?: RecoveryPoint;
  /** Replaces an existing database, provided that it is not in use. */
  readonly force: boolean;
  /** Applies parked changes and archived messages to the downloaded snapshot. */
  readonly replay: (tempPath: string, messages: RecoveryPoint["messages"]) => Promise<ReplayResult>;
  /** Called with the restored database before Marmot's internal tables are removed. */
  readonly inspect?: (tempPath: string) => void;
  readonly runtime: Pick<Runtime, "clock" | "log">;
  readonly signal: AbortSignal;
}

/** The restored recovery point and the tables that are incomplete in it. */
export interface RestoreResult extends RecoveryPoint {
  /** Tables that are missing remote changes, which were parked until a migration. */
  readonly behind: readonly string[];
  /** Every table that may differ from the database at that time, including the tables in `behind`. */
  readonly incomplete: readonly IncompleteTable[];
}

/**
 * Restores a recovery point as a plain SQLite database. Starting Marmot on it creates a new cluster, with the
 * settings of the old one.
 * @throws MarmotError. On failure, the database at `to` is unchanged.
 */
export async function restoreToFile(options: RestoreOptions): Promise<RestoreResult> {
  const restored = await stageRestore(options);
  await installRestored(options.to, restored.snapshot.id, options.runtime.log);
  return restored;
}

/** Like `restoreToFile`, but leaves the database at its temporary path, for `installRestored`. */
export async function stageRestore(options: RestoreOptions): Promise<RestoreResult> {
  const { store, target, runtime, signal, force } = options;
  const to = resolveDestination(options.to);
  const wanted = options.point ?? await findRecoveryPoint(store, target, signal);
  checkDestination(to, force);
  if (wanted.isCopy) runtime.log.warn(COPY_WARNING, { until: wanted.time });
  const context = { store, ...runtime, signal };
  return await withIntactSnapshot(wanted, target, context, async (point) => {
    const { snapshot, messages } = point;
    const stale = await findStaleTables(store, snapshot, target, signal);
    let replayed: ReplayResult = { behind: snapshot.behind };
    let indexes: ReadonlySet<string> = new Set();
    await stageSnapshot(to, snapshot, context, async (tempPath) => {
      const former = readFormerBlocks(tempPath);
      if (messages !== undefined || snapshot.behind.length > 0) replayed = await options.replay(tempPath, messages);
      options.inspect?.(tempPath);
      indexes = finalizeDatabase(tempPath, former, runtime.log);
      await withProgress(
        runtime,
        "checking integrity",
        () => requireIntegrity(tempPath, snapshot, store, runtime.log, signal),
      );
      requireUnused(to);
    });
    const { behind } = replayed;
    // Older versions report such an index as an unreplicated table.
    const remaining = stale.filter(({ table, cause }) => cause === "schema" || !indexes.has(fold(table)));
    return { ...point, behind, incomplete: mergeIncomplete(omitMigrated(remaining, replayed), behind) };
  });
}

/** Returns the size of the database that `stageRestore` has left for this destination. */
export function measureStaged(destination: string): number {
  return statSync(restoreTempPath(resolveDestination(destination))).size;
}

/**
 * Replaces the database with the staged one, and sets its data directory aside.
 * @param stagedFolder becomes the new data directory
 */
export async function installRestored(
  destination: string,
  snapshotId: string,
  log: Log,
  stagedFolder?: string,
): Promise<void> {
  const to = resolveDestination(destination);
  const staged = restoreTempPath(to);
  requireSpaceToInstall(to);
  prepareReplacement(to, snapshotId, log);
  if (stagedFolder !== undefined) renameDurably(stagedFolder, `${to}-marmot`);
  if (!existsSync(to)) {
    giveToDirectoryOwner(staged, log);
    return renameDurably(staged, to);
  }
  // A connection that holds no lock cannot be detected, so the file stays in place.
  const overwrite = () => overwriteDatabase(staged, to, [], new AbortController().signal);
  await overwrite().catch((error) => {
    if (!["corrupt", "not a database"].includes(sqliteProblem(error))) throw error;
    truncateSync(to);
    return overwrite();
  }).catch((error) => Promise.reject(toCommandError(to, error)));
  removeDatabase(staged);
}

/** SQLite journals the former pages of a file that it overwrites, and the file may also grow. */
export function requireSpaceToInstall(destination: string): void {
  const to = resolveDestination(destination);
  if (!existsSync(to)) return;
  const missing = JOURNAL_OVERHEAD * Math.max(statSync(to).size, statSync(restoreTempPath(to)).size) -
    readFreeBytes(to);
  if (missing <= 0) return;
  throw new MarmotError(
    `Cannot replace ${to}: that takes ${formatBytes(Math.ceil(missing))} more disk space. It is unchanged. Free the ` +
      "space or move the old file away, and run the command again.",
    EXIT.failure,
  );
}

/** Resolves a symbolic link, so that its target is replaced and the link is preserved. */
function resolveDestination(to: string): string {
  return existsSync(to) ? realpathSync(to) : resolve(to);
}

/** Predicts the result of a restore without downloading the snapshot, so without the changes that replay would park. */
export async function previewRestore(
  { store, target, point }: Pick<RestoreOptions, "store" | "target" | "point">,
  signal: AbortSignal,
): Promise<RestoreResult> {
  point ??= await findRecoveryPoint(store, target, signal);
  const { behind } = point.snapshot;
  const stale = await findStaleTables(store, point.snapshot, target, signal, point.messages?.to[0]);
  return { ...point, behind, incomplete: mergeIncomplete(stale, behind) };
}

/** Removes the internal tables, and checks the search indexes that no trigger maintains. Returns their folded names. */
function finalizeDatabase(path: string, former: IdBlocks | undefined, log: Log): Set<string> {
  using db = openDatabase(path);
  eraseInternalTables(db, former);
  const names = listUntriggeredIndexes(db).map(({ name }) => name);
  for (const index of names) {
    if (!matchesContent(db, index)) log.warn(`${OUTDATED_INDEX_WARNING}: ${rebuildSql(index)}`, { index });
  }
  return new Set(names.map(fold));
}

async function requireIntegrity(
  path: string,
  { id }: Manifest,
  store: Store,
  log: Log,
  signal: AbortSignal,
): Promise<void> {
  const found = await checkIntegrity(path, signal).catch((error) => {
    if (!isStatementRejected(error)) throw error;
    log.warn(UNCHECKED_WARNING, { reason: errorMessage(error) });
    return [];
  });
  const damage = found.find(isDamage);
  if (damage !== undefined) throw damagedSnapshotError(store, id, `the SQLite integrity check failed (${damage})`);
  if (found.length > 0) {
    log.warn("backup contains constraint violations or an outdated full-text index; restored unchanged", {
      found: found.join("; "),
    });
  }
}

/**
 * Fails if the database is in use: the application would go on with what it knows of the former contents.
 * @param keepsJournal False leaves the database as a single file, ready to be replaced.
 */
export function requireUnused(to: string, keepsJournal = true): void {
  const inUseError = (reason: string) =>
    new MarmotError(`Cannot replace ${to}: ${reason}. Stop it first.`, EXIT.refused);
  if (isRunning({ dbPath: to, folder: `${to}-marmot`, created: false })) throw inUseError("Marmot is running on it");
  if (!existsSync(to)) return;
  using old = openDatabase(to, { busyTimeoutMs: REPLACE_BUSY_TIMEOUT_MS });
  try {
    const needsWal = keepsJournal && journalMode(old) === "wal";
    disableWal(old);
    if (needsWal) switchToWal(old);
  } catch (error) {
    const problem = sqliteProblem(error);
    if (problem === "busy") throw inUseError("an application has it open");
    // Replacing a corrupt database is a normal reason to restore.
    if (problem !== "corrupt" && problem !== "not a database") throw toCommandError(to, error);
  }
}

/** Prepares to replace the database by removing orphaned journal files and renaming its data directory. */
function prepareReplacement(to: string, id: string, log: Log): void {
  const folder = `${to}-marmot`;
  requireUnused(to, false);
  if (!existsSync(to)) removeDatabase(to);
  if (!existsSync(folder)) return;
  let renamed = `${folder}-before-${id}`;
  for (let count = 2; existsSync(renamed); count++) renamed = `${folder}-before-${id}-${count}`;
  renameDurably(folder, renamed);
  log.warn(DIRECTORY_RENAMED_WARNING, { folder: renamed });
}
