/** The operations on whole database files that run in worker threads. Each opens its own connections. */
import { spawnSync } from "node:child_process";
import { closeSync, fdatasyncSync, fstatSync, openSync, statSync } from "node:fs";
import { backup, DatabaseSync } from "node:sqlite";
import { renameSync } from "../../runtime/file_entries.ts";
import { id } from "../driver/quote.ts";
import { defineTasks } from "../driver/worker_thread.ts";

interface PageCopyJob {
  readonly from: string;
  readonly to: string;
  /**
   * If true, the source is copied in one read transaction. Otherwise SQLite restarts the copy after every commit by
   * another connection, and never finishes if the application writes continuously.
   */
  readonly held: boolean;
  readonly busyTimeoutMs: number;
  /** See SYNC_INTERVAL_BYTES in online_copy.ts. */
  readonly syncedBytes: number;
}

interface FileCopyJob extends Pick<PageCopyJob, "from" | "to" | "busyTimeoutMs"> {
  readonly limitMs: number;
}

/** The modification times of a database file and its WAL, in nanoseconds. The time is 0 for a missing or empty file. */
export type ModificationTimes = readonly (readonly [file: string, time: bigint])[];

interface OverwriteJob extends Pick<PageCopyJob, "from" | "to" | "busyTimeoutMs"> {
  readonly seen: ModificationTimes;
}

/** A table to empty, and the objects that depend on its rows. */
export interface TableToEmpty {
  readonly table: string;
  /** The table's triggers. They must not fire, so they are dropped and then recreated in the same order. */
  readonly triggers: readonly { readonly name: string; readonly sql: string }[];
  /** The full-text indexes that use the table as external content. */
  readonly searches: readonly string[];
}

interface VacuumJob extends Pick<PageCopyJob, "from" | "to"> {
  readonly pageBytes: number;
  readonly autoVacuum: number;
}

/** Makes one attempt of `overwriteDatabase`. */
async function fillPages({ from, to, seen, busyTimeoutMs }: OverwriteJob): Promise<boolean> {
  let source = new DatabaseSync(from, { timeout: busyTimeoutMs });
  let isSame: boolean | undefined;
  // The first call happens after the write lock is acquired and before any page is written to the file.
  const progress = () => {
    isSame ??= seen.every(([file, time]) => {
      const found = statSync(file, { bigint: true, throwIfNoEntry: false });
      return (found?.size ? found.mtimeNs : 0n) === time;
    });
    if (!isSame) throw new Error("Cannot overwrite the database: another process has modified it.");
  };
  try {
    const target = new DatabaseSync(to, { timeout: busyTimeoutMs });
    const [mode, size] = ["journal_mode", "page_size"].map((name) => target.prepare(`PRAGMA ${name}`).get()![name]);
    target.close();
    // The page size cannot be changed in WAL mode.
    if (mode === "wal" && source.prepare("PRAGMA page_size").get()!.page_size !== size) {
      source.exec(`PRAGMA journal_mode = DELETE; PRAGMA page_size = ${size}`);
      // An in-place VACUUM may change rowids.
      source.prepare("VACUUM INTO ?").run(`${from}-paged`);
      source.close();
      renameSync(`${from}-paged`, from);
      source = new DatabaseSync(from, { timeout: busyTimeoutMs });
    }
    await backup(source, to, { rate: 8, progress });
    return true;
  } catch (error) {
    if (isSame === false) return false;
    throw error;
  } finally {
    source.close();
  }
}

/** Runs `cp` under a read lock and returns true on success. */
function copyFile({ from, to, busyTimeoutMs, limitMs }: FileCopyJob): boolean {
  const source = new DatabaseSync(from);
  const read = () => source.prepare("SELECT 1 FROM sqlite_schema").get();
  const nap = new Int32Array(new SharedArrayBuffer(4));
  try {
    source.exec("BEGIN");
    // Poll every millisecond. SQLite's busy handler polls every 100 ms and can wait for seconds behind a busy writer.
    for (const end = performance.now() + busyTimeoutMs; performance.now() < end; Atomics.wait(nap, 0, 0, 1)) {
      try {
        read();
        break;
      } catch { /* A persistent error is thrown by the read below. */ }
    }
    read();
    // If the database has just been switched to WAL mode, the main file lacks the commits in the WAL.
    if (source.prepare("PRAGMA journal_mode").get()!.journal_mode === "wal") return false;
    return spawnSync("cp", ["--", from, to], { timeout: limitMs, stdio: "ignore" }).status === 0;
  } finally {
    source.close();
  }
}

/** Copies a database with SQLite's backup API. */
export async function copyPages({ from, to, held, busyTimeoutMs, syncedBytes }: PageCopyJob): Promise<void> {
  const source = new DatabaseSync(from, { timeout: busyTimeoutMs });
  // No other connection has this file open, so closing the descriptor cannot release its locks.
  const copy = openSync(to, "a");
  let synced = 0;
  const progress = () => {
    const { size } = fstatSync(copy);
    if (size < synced + syncedBytes) return;
    fdatasyncSync(copy);
    synced = size;
  };
  try {
    if (held) {
      source.exec("BEGIN");
      source.prepare("SELECT 1 FROM sqlite_schema").get();
    }
    await backup(source, to, { rate: 1_000, progress });
  } finally {
    source.close();
    closeSync(copy);
  }
}

/** Returns the fraction of pages that are free afterward. */
function emptyTables({ path, emptied }: { path: string; emptied: readonly TableToEmpty[] }): number {
  const db = new DatabaseSync(path, { enableForeignKeyConstraints: false, enableDoubleQuotedStringLiterals: true });
  const pages = (what: string) => Number(Object.values(db.prepare(`PRAGMA ${what}`).get()!)[0]);
  try {
    // The clone does not need to survive a power failure.
    db.exec("PRAGMA synchronous = OFF; PRAGMA secure_delete = ON; BEGIN");
    for (const { table, triggers, searches } of emptied) {
      for (const { name } of triggers) db.exec(`DROP TRIGGER ${id(name)}`);
      db.exec(`DELETE FROM ${id(table)}`);
      // Unlike `exec`, this runs only the first statement, which SQLite has already loaded as the trigger.
      for (const { sql } of triggers) db.prepare(sql).run();
      for (const name of searches) db.exec(`INSERT INTO ${id(name)}(${id(name)}) VALUES ('rebuild')`);
    }
    db.exec("COMMIT");
    return pages("freelist_count") / pages("page_count");
  } finally {
    db.close();
  }
}

function rebuildPages({ from, to, busyTimeoutMs }: { from: string; to: string; busyTimeoutMs: number }): string | null {
  const db = new DatabaseSync(from, { timeout: busyTimeoutMs, enableDoubleQuotedStringLiterals: true });
  try {
    // Syncing the whole output at once would delay the application's commits.
    db.exec("PRAGMA synchronous = OFF");
    db.prepare("VACUUM INTO ?").run(to);
    return null;
  } catch (error) {
    const { message } = error as Error;
    if (/no such (function|collation|module)/.test(message)) return message;
    throw error;
  } finally {
    db.close();
  }
}

function integrityOfFile(path: string): string[] {
  const db = new DatabaseSync(path, { enableDoubleQuotedStringLiterals: true });
  try {
    const found = db.prepare("PRAGMA integrity_check(100)").all().map((row) => String(row.integrity_check));
    return found.filter((reason) => reason !== "ok");
  } finally {
    db.close();
  }
}

/** Moves the commits of a WAL into its database, which no other connection may have open. */
export function checkpointCopy(path: string): void {
  const db = new DatabaseSync(path);
  try {
    // An exclusive connection needs no -shm file.
    db.exec("PRAGMA locking_mode = EXCLUSIVE; PRAGMA synchronous = OFF; PRAGMA wal_checkpoint");
  } finally {
    db.close();
  }
}

/** Unlike a VACUUM in place, this keeps all rowids. */
function vacuumInto({ from, to, pageBytes, autoVacuum }: VacuumJob): void {
  const db = new DatabaseSync(from, { enableDoubleQuotedStringLiterals: true });
  try {
    db.exec(`PRAGMA page_size = ${pageBytes}; PRAGMA auto_vacuum = ${autoVacuum}`);
    db.prepare("VACUUM INTO ?").run(to);
  } finally {
    db.close();
  }
}

export const FILE_TASKS = defineTasks("files", import.meta.url, {
  copyFile,
  copyPages,
  checkpointCopy,
  emptyTables,
  fillPages,
  integrityOfFile,
  rebuildPages,
  vacuumInto,
});
