/** Settings of a connection and of a file. */
import type { Database, Statement } from "../../core/database_interface.ts";

export function journalMode(db: Database): string {
  return String(db.prepare("PRAGMA main.journal_mode").get()![0]);
}

/** Stays with the file, for everyone who opens it. Throws when another connection is in the way. */
export function switchToWal(db: Database): void {
  db.prepare("PRAGMA main.journal_mode = WAL").get();
}

/** In WAL mode a commit need not wait for the disk: a power cut may take the last ones back, which invariant I8 covers. */
export function syncAtCheckpoints(db: Database): void {
  db.exec("PRAGMA synchronous = NORMAL");
}

/**
 * What is deleted from a copy leaves no content behind, and a power cut may take the copy. If it were synced, applications would wait
 * at their next commit until all of it is on the disk.
 */
export function overwriteDeleted(db: Database): void {
  db.exec("PRAGMA secure_delete = ON; PRAGMA synchronous = OFF");
}

/** CHECK constraints were held where a change was made, perhaps by functions that only the application knows. */
export function skipChecks(db: Database): void {
  db.exec("PRAGMA ignore_check_constraints = ON");
}

/** Reads a number that changes with every commit of another connection. */
export function dataVersion(db: Database): Statement {
  return db.prepare("PRAGMA main.data_version");
}

/** Takes the file's lock until the connection is closed. Throws "busy" when another process has it. */
export function lockFile(db: Database): void {
  db.exec("PRAGMA locking_mode = EXCLUSIVE; PRAGMA journal_mode = MEMORY");
  db.exec("BEGIN EXCLUSIVE");
}

/**
 * PASSIVE copies what it can from the WAL into the database, without a lock that keeps anybody from writing. TRUNCATE then
 * empties the WAL, unless somebody reads from it. NOOP only tells.
 * @returns a statement: whether something was in the way, how many pages are in the WAL (-1 without one), how many of them
 * are copied
 */
export function checkpoint(db: Database, kind: "NOOP" | "PASSIVE" | "TRUNCATE"): Statement {
  return db.prepare(`PRAGMA main.wal_checkpoint(${kind})`);
}

/** No checkpoint by itself after a commit: see WalUpkeep. */
export function checkpointByHand(db: Database): void {
  db.exec("PRAGMA wal_autocheckpoint = 0");
}

/** What is read next is read from the file. */
export function forgetPages(db: Database): void {
  db.exec("PRAGMA shrink_memory");
}
