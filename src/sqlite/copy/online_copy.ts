/** Makes a consistent copy of a database while other processes write to it. */
import { execFile } from "node:child_process";
import { existsSync, statSync, writeFileSync } from "node:fs";
import { promisify } from "node:util";
import type { Database } from "../../core/database_interface.ts";
import { rmSync } from "../../runtime/file_entries.ts";
import { PRIVATE_FILE_MODE, readFileSize } from "../../runtime/files.ts";
import { BUSY_TIMEOUT_MS, sqliteProblem } from "../driver/connection.ts";
import { journalMode } from "../driver/pragmas.ts";
import { retry, type RetryPolicy } from "../../core/retry.ts";
import { systemClock } from "../../runtime/system_runtime.ts";
import { recoverWorkingDirectory } from "../../runtime/working_directory.ts";
import { copyPages, FILE_TASKS, type ModificationTimes } from "./file_tasks.ts";

const MEGABYTE = 1024 * 1024;
/**
 * Databases up to this size are copied on the main thread, which is faster than starting a worker. Larger ones need a
 * worker because signals are not handled while SQLite copies.
 */
const MAX_INLINE_COPY_BYTES = 4 * MEGABYTE;
/**
 * The largest rollback-journal database that is copied in one read transaction. The transaction blocks all commits, for
 * 1 to 2 seconds per 100 MB.
 */
const MAX_LOCKED_COPY_BYTES = 128 * MEGABYTE;
/**
 * The time limit for a file copy, which blocks commits but is ten times as fast as SQLite's backup. Most applications
 * wait 5 seconds for a lock, so they tolerate this delay.
 */
const FILE_COPY_TIMEOUT_MS = 2_000;
/** A file copy is retried because its duration depends on the machine's current load. */
const MAX_FILE_COPY_ATTEMPTS = 3;
/** No system can copy a larger file within FILE_COPY_TIMEOUT_MS. */
const MAX_FILE_COPY_BYTES = 4_096 * MEGABYTE;
const FILE_COPY_BUSY_TIMEOUT_MS = 60_000;
/**
 * The copy is synced to disk after this many bytes. Otherwise the operating system could buffer gigabytes, and the
 * application's next commit would wait until all of it was written.
 */
export const SYNC_INTERVAL_BYTES: number = 32 * MEGABYTE;
/** The delay before retrying when an application is reading the database that is being overwritten. */
const LOCKED_RETRY_MS = 50;
/** When the target is locked, Bun's backup fails with SQLite's error code for success. */
const SQLITE_OK = 0;

/**
 * Copies a database page by page into the empty file `to`. Rejects with the SQLite error or the signal's reason, in
 * which case the caller must remove the partial copy.
 * @param onMayStall Called if the copy may not finish until the application stops writing.
 */
export async function copyDatabase(
  source: Database,
  to: string,
  signal: AbortSignal,
  onMayStall: () => void,
  maxLockedCopyBytes: number = MAX_LOCKED_COPY_BYTES,
): Promise<void> {
  signal.throwIfAborted();
  const from = source.path;
  const size = statSync(from).size + readFileSize(`${from}-wal`);
  const job = { from, to, held: true, busyTimeoutMs: BUSY_TIMEOUT_MS, syncedBytes: SYNC_INTERVAL_BYTES };
  if (size <= MAX_INLINE_COPY_BYTES) return await copyPages(job);
  if (journalMode(source) === "wal") return await FILE_TASKS.run("copyPages", job, signal);
  const fileCopyPath = `${to}-moment`;
  try {
    for (let attempts = 0; size <= MAX_FILE_COPY_BYTES && attempts < MAX_FILE_COPY_ATTEMPTS; attempts++) {
      if (!await tryFileCopy(source.path, fileCopyPath, signal)) continue;
      return await FILE_TASKS.run("copyPages", { ...job, from: fileCopyPath }, signal);
    }
  } finally {
    rmSync(fileCopyPath, { force: true });
  }
  const held = size <= maxLockedCopyBytes;
  if (!held) onMayStall();
  await FILE_TASKS.run("copyPages", { ...job, held }, signal);
}

/**
 * Returns true if copying the database would noticeably block commits. The database must be open, because the existence
 * of a WAL file is used to detect WAL mode.
 */
export function copyBlocksWriters(path: string): boolean {
  return statSync(path).size > MAX_INLINE_COPY_BYTES && !existsSync(`${path}-wal`);
}

/**
 * Copies a rollback-journal database with `cp` while a read lock blocks commits. A separate process is required,
 * because closing the file in this process would release SQLite's locks on it.
 * @returns False if the copy takes too long or `cp` is unavailable.
 */
async function tryFileCopy(from: string, to: string, signal: AbortSignal): Promise<boolean> {
  try {
    recoverWorkingDirectory();
    // Load the file into the page cache before blocking any writers.
    await promisify(execFile)("cp", ["--", from, "/dev/null"], { signal });
  } catch {
    signal.throwIfAborted();
    return false;
  }
  // Other users must not be able to read the copy.
  writeFileSync(to, "", { mode: PRIVATE_FILE_MODE });
  // Applications wait for this thread, so it runs at normal priority.
  await using thread = FILE_TASKS.start("copyFile", 0);
  return await thread.run(
    { from, to, busyTimeoutMs: FILE_COPY_BUSY_TIMEOUT_MS, limitMs: FILE_COPY_TIMEOUT_MS },
    signal,
  );
}

/** Returns the modification times of a database's files. If they are unchanged, nothing has been committed. */
export function readModificationTimes(path: string): ModificationTimes {
  return [path, `${path}-wal`].map((file) => {
    const found = statSync(file, { bigint: true, throwIfNoEntry: false });
    // Opening a database creates an empty WAL, which does not count as a write.
    return [file, found?.size ? found.mtimeNs : 0n];
  });
}

/**
 * Overwrites the database `to` with the contents of `from`, which must have no writers. The target remains the same
 * file, so other processes may have it open. It ends up in WAL mode if the source is in WAL mode.
 * @returns False if the target was modified after the times in `seen`. In that case it is left unchanged.
 */
export async function overwriteDatabase(
  from: string,
  to: string,
  seen: ModificationTimes,
  signal: AbortSignal,
): Promise<boolean> {
  const job = { from, to, seen, busyTimeoutMs: BUSY_TIMEOUT_MS };
  const policy: RetryPolicy = (error) => {
    const isLocked = error instanceof Error && "errcode" in error && error.errcode === SQLITE_OK;
    return isLocked || sqliteProblem(error) === "busy" ? LOCKED_RETRY_MS : undefined;
  };
  return await retry(() => FILE_TASKS.run("fillPages", job, signal), policy, systemClock, signal);
}
