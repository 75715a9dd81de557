/**
 * Keeps the -wal and -shm files of a database for users who may only read it. They cannot open the database without these
 * files and cannot create them, but the last connection removes them when it closes, unless it is read-only.
 *
 * Only an empty WAL is kept, because it cannot damage a backup that later replaces the database.
 */
import { existsSync, statSync } from "node:fs";
import { DatabaseSync } from "node:sqlite";
import { unlessFailing } from "../../core/errors.ts";
import { rmSync } from "../../runtime/file_entries.ts";
import { openTransactions } from "../../runtime/open_transactions.ts";

const GROUP_AND_OTHER_READ = 0o044;

export function hasEmptyWal(path: string): boolean {
  return statSync(`${path}-wal`, { throwIfNoEntry: false })?.size === 0;
}

/** Returns true if the file's group or other users may read the file, but not write it. */
export function hasReadOnlyUsers(path: string): boolean {
  const mode = statSync(path, { throwIfNoEntry: false })?.mode ?? 0;
  return (mode & GROUP_AND_OTHER_READ & ~(mode << 1)) !== 0;
}

/** Runs `close` beside a read-only connection if the WAL is empty, so that the files exist without interruption. */
export function closeKeepingEmptyWal(path: string, close: () => void): void {
  // A database that cannot be read must still be closed.
  const reader = hasEmptyWal(path) ? unlessFailing(() => openReader(path)) : undefined;
  try {
    close();
  } finally {
    reader?.close();
  }
}

/** Creates the files of a database in WAL mode. SQLite gives them the database's mode, and also its owner if it can. */
export function createWalFiles(path: string): void {
  openReader(path).close();
}

/** Removes the files that have remained after their database was deleted or moved, unless a process still uses them. */
export function removeUnusedWalFiles(path: string): void {
  if (existsSync(path) || !hasEmptyWal(path) || openTransactions(path)?.hasConnections?.()) return;
  for (const suffix of ["-shm", "-wal"]) rmSync(path + suffix, { force: true });
}

function openReader(path: string): DatabaseSync {
  const reader = new DatabaseSync(path, { readOnly: true });
  try {
    reader.exec("PRAGMA main.data_version");
    return reader;
  } catch (error) {
    reader.close();
    throw error;
  }
}
