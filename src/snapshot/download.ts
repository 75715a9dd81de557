/** Downloads a snapshot to a database file, for a joining node or a restore. */
import { dirname } from "node:path";
import { existsSync, writeFileSync } from "node:fs";
import { BrokerUnreachableError, errorCode, EXIT, MarmotError } from "../core/errors.ts";
import { rmSync } from "../runtime/file_entries.ts";
import { PRIVATE_FILE_MODE } from "../runtime/files.ts";
import { DATABASE_FILE_SUFFIXES, toCommandError } from "../state/data_directory.ts";
import { openDatabase } from "../sqlite/driver/connection.ts";
import { switchToWal } from "../sqlite/driver/pragmas.ts";
import { findInvalidDefinition } from "../sqlite/copy/finalize_restore.ts";
import { damagedSnapshotError, type Manifest, readChunkList } from "./manifest.ts";
import { downloadChunks, type TransferContext } from "./chunks.ts";
import { renameDurably } from "../runtime/atomic_file.ts";
import { removeUnusedWalFiles } from "../sqlite/driver/wal_files.ts";

const TEMP_SUFFIX = ".marmot-restore";
const JOURNAL_SUFFIXES = DATABASE_FILE_SUFFIXES.slice(1);

/** Returns the temporary path at which the database for `to` is assembled. */
export function restoreTempPath(to: string): string {
  return to + TEMP_SUFFIX;
}

/**
 * Downloads a snapshot to a temporary file and renames it atomically to `to`.
 * @param finish Called with the temporary path before the rename.
 * @throws MarmotError. If the error is transient, the temporary file is kept so that the download can resume.
 */
export async function downloadSnapshot(...[to, ...rest]: Parameters<typeof stageSnapshot>): Promise<void> {
  await stageSnapshot(to, ...rest);
  renameDurably(restoreTempPath(to), to);
}

export async function stageSnapshot(
  to: string,
  manifest: Manifest,
  context: TransferContext,
  finish: (tempPath: string) => Promise<void>,
): Promise<void> {
  const tempPath = restoreTempPath(to);
  try {
    // SQLite would apply a journal left by a killed attempt to the new pages.
    for (const suffix of JOURNAL_SUFFIXES) rmSync(tempPath + suffix, { force: true });
    writeFileSync(tempPath, "", { mode: PRIVATE_FILE_MODE, flag: "a" });
    await downloadChunks(tempPath, manifest, await readChunkList(context.store, manifest, context.signal), context);
    const invalid = findInvalidDefinition(tempPath);
    if (invalid !== undefined) throw damagedSnapshotError(context.store, manifest.id, invalid);
    await finish(tempPath);
    if (manifest.journal === "wal") {
      using db = openDatabase(tempPath);
      switchToWal(db);
    }
  } catch (cause) {
    const error = errorCode(cause) === "ENOSPC" ? diskFullError(to, cause) : cause;
    const isTransient = context.signal.aborted || error instanceof BrokerUnreachableError ||
      (error instanceof MarmotError && error.exitCode === EXIT.failure);
    if (!isTransient) rmSync(tempPath, { force: true });
    throw toCommandError(to, error);
  }
}

function diskFullError(to: string, cause: unknown): MarmotError {
  const advice = "Free some space and run the command again to resume.";
  return new MarmotError(`Cannot restore to ${to}: the disk is full. ${advice}`, EXIT.failure, { cause });
}

export function checkDestination(to: string, force: boolean): void {
  if (!existsSync(dirname(to))) {
    throw new MarmotError(`Cannot restore to ${to}: its directory does not exist.`, EXIT.database);
  }
  removeUnusedWalFiles(to);
  const existing = DATABASE_FILE_SUFFIXES.map((suffix) => to + suffix).find((path) => existsSync(path));
  if (existing === undefined || force) return;
  throw new MarmotError(
    `Cannot restore to ${to}: ${existing} exists. Choose another path with --to, or use --force to replace it.`,
    EXIT.refused,
  );
}
