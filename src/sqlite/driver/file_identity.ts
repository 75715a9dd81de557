/**
 * The file behind a connection. Users put backups into its place, or copy them over it, and SQLite notices neither: it
 * would go on with the old file, or with pages that it remembers.
 */
import type { Database } from "../../core/database_interface.ts";
import { openDatabase } from "./connection.ts";
import { forgetPages, journalMode } from "./pragmas.ts";

export class DatabaseFile {
  private writtenAt: bigint | undefined;

  constructor(private readonly db: Database) {
    this.writtenAt = this.db.writtenAt?.();
  }

  /**
   * Whether somebody wrote to the file itself since the last call. In WAL mode only a checkpoint does, and `cp`: then nothing
   * is remembered of it any more. With a rollback journal every commit does, and SQLite looks for itself.
   */
  isRewritten(): boolean {
    const writtenAt = this.db.writtenAt?.();
    if (writtenAt === this.writtenAt) return false;
    this.writtenAt = writtenAt;
    if (!this.hadWal()) return false;
    forgetPages(this.db);
    return true;
  }

  /**
   * Whether who opens the file now finds something else in it than this connection, which goes on in WAL mode: a database
   * with a rollback journal, as VACUUM INTO makes it, or half of one. Nobody can write to it before this connection is closed.
   */
  isOtherwise(): boolean {
    if (!this.hadWal()) return false;
    try {
      const another = openDatabase(this.db.path);
      try {
        return journalMode(another) !== "wal";
      } finally {
        another.close();
      }
    } catch {
      // half of a file, or somebody waits for this connection's lock: in WAL mode nobody who reads has to
      return true;
    }
  }

  /** Whether this connection goes by a WAL. It reads the file first, which may be half of one by now. */
  private hadWal(): boolean {
    try {
      return journalMode(this.db) === "wal";
    } catch {
      return true;
    }
  }
}
