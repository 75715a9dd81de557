/**
 * Protects a database from two ways in which Marmot's connection could corrupt it through the WAL.
 *
 * 1. SQLite's WAL-reset bug (sqlite.org/wal.html#walresetbug, fixed in 3.51.3). A checkpoint reads the WAL index header,
 *    another connection's write then resets the WAL, and the checkpoint marks the new frames as copied although they are
 *    not. An open read transaction prevents this: it blocks either the reset or, if the WAL was fully checkpointed when
 *    it began, all copying. The guard holds such a transaction on a second connection.
 * 2. A deleted WAL. If a user deletes the -wal file and copies a backup over the database, a checkpoint would write pages
 *    of the old database into the backup. SQLite also checkpoints when the last connection closes.
 */
import { closeSync, existsSync, fstatSync, fsyncSync, openSync, readSync } from "node:fs";
import process from "node:process";
import { DatabaseSync, type StatementSync } from "node:sqlite";
import type { WalGuard } from "../../core/database_interface.ts";
import { unlessFailing } from "../../core/errors.ts";
import { syncFile } from "../../runtime/atomic_file.ts";
import { syncFailedError } from "../../runtime/commit_sync.ts";
import { statQuickly } from "../../runtime/statx.ts";

/** The two salt values in the WAL header, which change on every reset. See sqlite.org/fileformat.html#walformat. */
const SALT_OFFSET = 16;
const SALT_BYTES = 8;

/**
 * The wait for a concurrent checkpoint needs a limit, because a FULL, RESTART or TRUNCATE checkpoint waits for the guard's
 * read transaction in turn. Those modes hold the write lock, so they are not exposed to the race.
 */
const CHECKPOINT_WAIT_MS = 250;
const CHECKPOINT_POLL_MS = 0.5;

/** Returns true if a SQLite version has the WAL-reset bug. The fix was backported to 3.44.6 and 3.50.7. */
export function hasWalResetBug(version: string): boolean {
  const [, minor = 0, patch = 0] = version.split(".").map(Number);
  const firstFixedPatch = { 44: 6, 50: 7, 51: 3 }[minor];
  return firstFixedPatch === undefined ? minor < 51 : patch < firstFixedPatch;
}

interface Reader {
  readonly db: DatabaseSync;
  /** Starts a read transaction without loading the schema. */
  readonly read: StatementSync;
  /** SQLite takes no locks on the WAL file, so closing this descriptor releases none. */
  readonly walDescriptor: number;
  readonly walInode: bigint;
}

export class ReaderWalGuard implements WalGuard {
  private reader: Reader | undefined;
  private readonly salt = new BigUint64Array(1);

  /** SQLite resolves symbolic links before it names the WAL. Null for an in-memory database. */
  private readonly path: string | null;

  constructor(private db: DatabaseSync, private readonly checkpointWaitMs: number = CHECKPOINT_WAIT_MS) {
    this.path = db.location();
  }

  protect(): () => void {
    // A replaced file can leave a WAL beside a rollback journal, whose exclusive lock would block the second connection.
    const reader = this.attach(() => this.db.prepare("PRAGMA main.journal_mode").get()!.journal_mode === "wal");
    const salt = reader && this.readSalt(reader);
    // An empty WAL cannot be reset, and a nested call is covered by the outer one.
    if (reader === undefined || salt === undefined || reader.db.isTransaction) return () => {};
    reader.db.exec("BEGIN");
    try {
      reader.read.get();
    } catch (error) {
      if (reader.db.isTransaction) reader.db.exec("ROLLBACK");
      throw error;
    }
    return () => {
      try {
        const saltNow = this.readSalt(reader);
        if (saltNow !== salt && saltNow !== undefined) this.waitForCheckpoint();
      } finally {
        reader.db.exec("ROLLBACK");
      }
    };
  }

  isWalDeleted(): boolean {
    const { reader, path } = this;
    if (reader === undefined || statQuickly(`${path}-wal`)?.ino === reader.walInode) return false;
    return fstatSync(reader.walDescriptor).nlink === 0;
  }

  syncWal(): void {
    const reader = this.attach();
    if (reader === undefined) return;
    try {
      // Windows cannot sync a read-only descriptor. Nobody can delete an open WAL there, so the path is reliable.
      if (process.platform === "win32") syncFile(`${this.path}-wal`);
      else fsyncSync(reader.walDescriptor);
    } catch (cause) {
      throw syncFailedError(this.path!, cause);
    }
  }

  readWal(target: Uint8Array, offset: number): boolean {
    const reader = this.attach();
    return reader !== undefined && readSync(reader.walDescriptor, target, 0, target.length, offset) === target.length;
  }

  /** Closes both connections. A read-only connection cannot checkpoint, so it closes last if the WAL was deleted. */
  closeConnections(): void {
    const { reader } = this;
    const order = this.isWalDeleted() ? [this.db, reader?.db] : [reader?.db, this.db];
    this.reader = undefined;
    if (reader !== undefined) closeSync(reader.walDescriptor);
    for (const connection of order) connection?.close();
  }

  resume(reopened: DatabaseSync): void {
    this.db = reopened;
  }

  /** Opens the second connection once the database has a WAL. */
  private attach(isWalInUse = () => true): Reader | undefined {
    if (this.reader !== undefined) return this.reader;
    const { path } = this;
    if (path === null || !this.db.isOpen || !existsSync(`${path}-wal`) || !isWalInUse()) return undefined;
    const db = new DatabaseSync(path, { readOnly: true });
    try {
      const read = db.prepare("PRAGMA main.data_version");
      read.get();
      const walDescriptor = openSync(`${path}-wal`, "r");
      return this.reader = { db, read, walDescriptor, walInode: fstatSync(walDescriptor, { bigint: true }).ino };
    } catch (error) {
      db.close();
      throw error;
    }
  }

  private readSalt({ walDescriptor }: Reader): bigint | undefined {
    const length = readSync(walDescriptor, new Uint8Array(this.salt.buffer), 0, SALT_BYTES, SALT_OFFSET);
    return length === SALT_BYTES ? this.salt[0] : undefined;
  }

  /** Waits until a checkpoint that may have read the header before the reset has ended. */
  private waitForCheckpoint(): void {
    const deadline = performance.now() + this.checkpointWaitMs;
    while (this.mayCheckpointBeRunning() && performance.now() < deadline) {
      Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, CHECKPOINT_POLL_MS);
    }
  }

  /** Tests the checkpoint lock. The guard's read transaction keeps this checkpoint from copying anything. */
  private mayCheckpointBeRunning(): boolean {
    // The transaction has ended, so it must not appear to fail. A lasting error recurs on the next statement.
    return unlessFailing(() => this.db.prepare("PRAGMA main.wal_checkpoint(PASSIVE)").get()?.busy !== 0) ?? true;
  }
}
