/**
 * Makes the commits of all connections to a database durable. With `synchronous = NORMAL`, SQLite syncs a WAL only at a
 * checkpoint. With a rollback journal, it syncs the database, but not the removal of the journal, which is the commit.
 *
 * The database file is never opened here, because closing it would release this process's SQLite locks.
 */
import { Buffer } from "node:buffer";
import { fdatasync, openSync, readSync } from "node:fs";
import { dirname } from "node:path";
import { promisify } from "node:util";
import { errorCode, errorMessage, EXIT, MarmotError, unlessFailing } from "../core/errors.ts";
import type { CommitSync } from "../core/runtime_interface.ts";
import { SYNC_FLAGS, syncDirectoryAsync } from "./atomic_file.ts";
import { closeOnExit } from "./files.ts";

/** The header changes whenever the WAL is reset. See sqlite.org/fileformat.html#walformat. */
const WAL_HEADER_BYTES = 32;

export class FileCommitSync implements CommitSync {
  needsWalReset = false;
  /**
   * Linux reports a failed write once, and then regards the pages as clean, so a second sync proves nothing. The failure
   * lasts until a checkpoint has copied the pages to the database and the WAL has been reset.
   */
  private failure: { readonly header: Buffer; readonly error: unknown } | undefined;

  /** @param dbPath the path without symbolic links, from which SQLite derives the names of its journals */
  constructor(
    private readonly dbPath: string,
    private readonly syncData: (descriptor: number) => Promise<void> = promisify(fdatasync),
  ) {}

  async makeDurable(): Promise<void> {
    try {
      if (await this.syncWal()) return;
      // The modes TRUNCATE and PERSIST keep the journal's file.
      using journal = openIfExists(`${this.dbPath}-journal`);
      if (journal !== undefined) await this.syncData(journal.descriptor);
      await syncDirectoryAsync(dirname(this.dbPath));
    } catch (cause) {
      throw syncFailedError(this.dbPath, cause);
    }
  }

  /** Returns false if the WAL is missing or empty. An empty one can remain beside a rollback journal. */
  private async syncWal(): Promise<boolean> {
    using wal = openIfExists(`${this.dbPath}-wal`);
    const header = Buffer.alloc(WAL_HEADER_BYTES);
    if (wal === undefined || readSync(wal.descriptor, header, 0, header.length, 0) === 0) return false;
    if (this.failure?.header.equals(header)) throw this.failure.error;
    try {
      await this.syncData(wal.descriptor);
      this.needsWalReset = this.failure?.header.equals(header) ?? false;
      return true;
    } catch (error) {
      // The WAL may have been reset during the sync.
      readSync(wal.descriptor, header, 0, header.length, 0);
      [this.failure, this.needsWalReset] = [{ header, error }, true];
      throw error;
    }
  }
}

export function syncFailedError(path: string, cause: unknown): MarmotError {
  const remedy = "Check the disk and its free space, and replace it if this continues.";
  return new MarmotError(`Cannot sync ${path}: ${errorMessage(cause)}. ${remedy}`, EXIT.database, { cause });
}

function openIfExists(path: string): ReturnType<typeof closeOnExit> | undefined {
  return unlessFailing(() => closeOnExit(openSync(path, SYNC_FLAGS)), (error) => errorCode(error) === "ENOENT");
}
