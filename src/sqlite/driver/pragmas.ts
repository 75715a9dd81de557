/** Wraps the PRAGMA statements that configure and inspect connections and database files. */
import type { Database, Statement, WalGuard } from "../../core/database_interface.ts";

export function journalMode(db: Database): string {
  return String(db.prepare("PRAGMA main.journal_mode").get()![0]);
}

/** Reads a pragma whose value is a number. */
export function readPragma(db: Database, name: string): number {
  return Number(db.prepare(`PRAGMA ${name}`).get()![0]);
}

/** Switches the file to WAL mode, which persists for all connections. Throws if another connection holds a lock. */
export function switchToWal(db: Database): void {
  db.prepare("PRAGMA main.journal_mode = WAL").get();
}

/**
 * Syncs only at checkpoints in WAL mode. A power failure may undo the latest commits, which replication tolerates
 * (invariant I8 in docs/internals/replication.md).
 */
export function syncAtCheckpoints(db: Database): void {
  db.exec("PRAGMA synchronous = NORMAL");
}

/**
 * Configures a temporary copy to overwrite deleted content and never sync. The copy may be lost in a power failure, but
 * syncing it would make the application's next commit wait until the whole copy is on disk.
 */
export function configureTemporaryCopy(db: Database): void {
  db.exec("PRAGMA secure_delete = ON; PRAGMA synchronous = OFF");
}

/** Overwrites what this connection deletes. Whether the application's connections do so cannot be seen. */
export function enableSecureDelete(db: Database): void {
  db.exec("PRAGMA secure_delete = ON");
}

/** Disables CHECK constraints. The origin of a change enforced them, possibly with application-defined functions. */
export function disableCheckConstraints(db: Database): void {
  db.exec("PRAGMA ignore_check_constraints = ON");
}

/** Prepares a statement that returns a number that changes whenever another connection commits. */
export function prepareDataVersion(db: Database): Statement {
  return db.prepare("PRAGMA main.data_version");
}

/** Locks the file exclusively until the connection is closed. Throws a busy error if another process holds the lock. */
export function lockFile(db: Database): void {
  db.exec("PRAGMA locking_mode = EXCLUSIVE; PRAGMA journal_mode = MEMORY");
  db.exec("BEGIN EXCLUSIVE");
}

/**
 * Prepares a checkpoint statement:
 * - PASSIVE copies as many pages as possible into the database without blocking writers.
 * - TRUNCATE also empties the WAL unless a reader is using it.
 * - NOOP only reports the state of the WAL.
 */
export function prepareCheckpoint(db: Database, kind: "NOOP" | "PASSIVE" | "TRUNCATE"): Statement {
  return db.prepare(`PRAGMA main.wal_checkpoint(${kind})`);
}

/**
 * Runs a statement of `prepareCheckpoint`, under the guard's protection if there is one.
 * @returns The number of pages in the WAL (-1 without a WAL) and the number of checkpointed pages.
 */
export function runCheckpoint(
  statement: Statement,
  guard: WalGuard | undefined,
): readonly [pages: number, copied: number] {
  const release = guard?.protect();
  try {
    const [, pages, copied] = statement.get()!;
    return [Number(pages), Number(copied)];
  } finally {
    release?.();
  }
}

/** Disables automatic checkpoints on this connection. See `WalCheckpointer`. */
export function disableAutoCheckpoint(db: Database): void {
  db.exec("PRAGMA wal_autocheckpoint = 0");
}

/** Returns the size of the database including its WAL's new pages, and the part of it that is not free. */
export function readDatabaseSize(db: Database): { readonly bytes: number; readonly usedBytes: number } {
  const read = (name: string) => Number(db.prepare(`PRAGMA main.${name}`).get()![0]);
  const [pageBytes, pages] = [read("page_size"), read("page_count")];
  return { bytes: pages * pageBytes, usedBytes: (pages - read("freelist_count")) * pageBytes };
}

/** Makes the connection's statements fail at once if the database is locked. */
export function disableBusyTimeout(db: Database): void {
  db.exec("PRAGMA busy_timeout = 0");
}

/** The limit also applies to each sort. Memory is allocated only as pages are used. */
export function setPageCacheSize(db: Database, bytes: number): void {
  db.exec(`PRAGMA main.cache_size = ${-Math.floor(bytes / 1024)}`);
}

/** Clears the page cache, so that the next read comes from the file. */
export function clearPageCache(db: Database): void {
  db.exec("PRAGMA shrink_memory");
}

/**
 * Lets `edit` write to sqlite_schema, then reloads the schema. Run a DDL statement afterwards in the same transaction,
 * or other connections do not notice the change.
 */
export function editSchemaTable(db: Database, edit: () => void): void {
  db.setDefensive?.(false);
  try {
    db.exec("PRAGMA writable_schema = ON");
    edit();
  } finally {
    db.exec("PRAGMA writable_schema = RESET");
    db.setDefensive?.(true);
  }
}
