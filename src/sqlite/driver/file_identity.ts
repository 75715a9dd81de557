/**
 * Detects when the file behind a connection is overwritten, for example by copying a backup over it. SQLite does not
 * notice this and would continue to use its cached pages.
 */
import type { Database } from "../../core/database_interface.ts";
import { unlessFailing } from "../../core/errors.ts";
import { openDatabase } from "./connection.ts";
import { clearPageCache, journalMode, prepareDataVersion } from "./pragmas.ts";

/** The data version of a new connection. Its first read advances the version only if it opens a WAL. */
const INITIAL_DATA_VERSION = 1n;

export class DatabaseFile {
  private writtenAt: bigint | undefined;

  constructor(private readonly db: Database) {
    this.writtenAt = this.db.writtenAt?.();
  }

  /** True if the main file was modified since the last call of `isRewritten`. */
  get isModified(): boolean {
    return this.db.writtenAt?.() !== this.writtenAt;
  }

  /**
   * Returns true, and clears the page cache, if a WAL database's main file was modified since the last call. Only a
   * checkpoint or an external write such as `cp` modifies it. With a rollback journal this returns false, because every
   * commit modifies the file and SQLite detects changes itself.
   */
  isRewritten(): boolean {
    const writtenAt = this.db.writtenAt?.();
    if (writtenAt === this.writtenAt) return false;
    this.writtenAt = writtenAt;
    if (!this.isInWalMode()) return false;
    clearPageCache(this.db);
    return true;
  }

  /**
   * Returns true if this connection is in WAL mode but a new connection does not find a WAL database. The file may be
   * incomplete, or may use a rollback journal like the output of VACUUM INTO. It cannot be written until this
   * connection is closed.
   */
  isNoLongerWal(): boolean {
    if (!this.isInWalMode()) return false;
    try {
      using probe = openDatabase(this.db.path);
      // This runs after every checkpoint, and asking for the journal mode makes SQLite parse the whole schema.
      return prepareDataVersion(probe).get()![0] === INITIAL_DATA_VERSION && journalMode(probe) !== "wal";
    } catch {
      // The file is incomplete, or this connection's lock blocked the read, which cannot happen in WAL mode.
      return true;
    }
  }

  /** Returns true if this connection is in WAL mode, or if the check fails because the file is incomplete. */
  private isInWalMode(): boolean {
    return unlessFailing(() => journalMode(this.db) === "wal") ?? true;
  }
}
