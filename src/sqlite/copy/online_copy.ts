/** Copies a database as it is at one moment, while others write to it. */
import { execFile } from "node:child_process";
import { existsSync, rmSync, statSync, writeFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";
import type { Database } from "../../core/database_interface.ts";
import { sqliteProblem } from "../driver/connection.ts";
import { journalMode } from "../driver/pragmas.ts";
import { inThread, Thread } from "../driver/worker_thread.ts";

const MEGABYTE = 1024 * 1024;
/** No signal comes through while SQLite copies, so a thread does it. Less than this is copied before one has started. */
const AT_ONCE_BYTES = 4 * MEGABYTE;
/** With a rollback journal nobody can commit while a snapshot is held (1 to 2 s for 100 MB): larger ones go without. */
const HELD_JOURNAL_BYTES = 128 * MEGABYTE;
/** The system copies a file ten times as fast as SQLite does. Applications that wait 5 s for a lock, as most do, bear this. */
const MOMENT_MS = 2_000;
/** What the system needs depends on what else the machine does just then */
const MOMENT_TRIES = 3;
/** No system copies more than this in MOMENT_MS */
const MOMENT_BYTES = 4_096 * MEGABYTE;
const BUSY_TIMEOUT_MS = 5_000;
const MOMENT_BUSY_TIMEOUT_MS = 60_000;
/**
 * So much of a copy is brought to the disk at a time. The system would let gigabytes come together, and whoever commits then
 * waits until all of that is written.
 */
const SYNCED_BYTES = 32 * MEGABYTE;
/** how soon it is tried again where an application reads the file that is filled */
const LOCKED_RETRY_MS = 50;
/** Bun's backup gives up at a lock, and throws what SQLite says of a connection without a failure */
const NO_ERROR = 0;

interface Copying {
  readonly from: string;
  readonly to: string;
  /**
   * copy one snapshot of the source. Otherwise SQLite begins anew whenever somebody else commits, and never ends beside an
   * application that does so all the time
   */
  readonly held: boolean;
  readonly busyTimeoutMs: number;
  /** see SYNCED_BYTES */
  readonly syncedBytes: number;
}

interface Moment extends Pick<Copying, "from" | "to" | "busyTimeoutMs"> {
  readonly limitMs: number;
}

type Written = readonly (readonly [file: string, time: bigint])[];

interface Filling extends Pick<Copying, "from" | "to" | "busyTimeoutMs"> {
  readonly seen: Written;
}

/**
 * Copies page by page into `to`, which is empty. Rejects with what SQLite throws, or with the signal's reason; the caller
 * removes what is there then.
 * @param endless called when the copy may not end before the application pauses
 */
export async function copyDatabase(
  source: Database,
  to: string,
  signal: AbortSignal,
  endless: () => void,
  heldJournalBytes: number = HELD_JOURNAL_BYTES,
): Promise<void> {
  signal.throwIfAborted();
  const size = statSync(source.path).size + (statSync(`${source.path}-wal`, { throwIfNoEntry: false })?.size ?? 0);
  const copying = { from: source.path, to, held: true, busyTimeoutMs: BUSY_TIMEOUT_MS, syncedBytes: SYNCED_BYTES };
  if (size <= AT_ONCE_BYTES) return await copyPages(copying);
  if (journalMode(source) === "wal") return await inThread(copyPages, copying, signal);
  const moment = `${to}-moment`;
  try {
    for (let tries = 0; size <= MOMENT_BYTES && tries < MOMENT_TRIES; tries++) {
      if (!await copyMoment(source.path, moment, signal)) continue;
      return await inThread(copyPages, { ...copying, from: moment }, signal);
    }
  } finally {
    rmSync(moment, { force: true });
  }
  const held = size <= heldJournalBytes;
  if (!held) endless();
  await inThread(copyPages, { ...copying, held }, signal);
}

/** Whether applications notice that a database is copied, since nobody can commit meanwhile. Somebody has it open. */
export function isCopyNoticed(path: string): boolean {
  return statSync(path).size > AT_ONCE_BYTES && !existsSync(`${path}-wal`);
}

/**
 * Lets the system copy a file with a rollback journal, while nobody can commit. Another process does it: if this one closed the
 * file, SQLite's locks on it would go.
 * @returns false if that takes too long, or the system has no `cp`
 */
async function copyMoment(from: string, to: string, signal: AbortSignal): Promise<boolean> {
  try {
    // what the disk has to read is read before anybody waits
    await promisify(execFile)("cp", ["--", from, "/dev/null"], { signal });
  } catch {
    signal.throwIfAborted();
    return false;
  }
  // nobody else may read it
  writeFileSync(to, "", { mode: 0o600 });
  // applications wait for this thread, so it does not stand back
  await using thread = new Thread(copyFile, 0);
  return await thread.run({ from, to, busyTimeoutMs: MOMENT_BUSY_TIMEOUT_MS, limitMs: MOMENT_MS }, signal);
}

/** When each file of a database was written last: as long as that stays so, nobody has committed. */
export function lastWritten(path: string): Written {
  return [path, `${path}-wal`].map((file) => {
    const found = statSync(file, { bigint: true, throwIfNoEntry: false });
    // whoever opens a database makes an empty WAL
    return [file, found?.size ? found.mtimeNs : 0n];
  });
}

/**
 * Copies a database that nobody writes to into another one, which others may have open: it stays the same file. In WAL mode if
 * the source is.
 * @returns false if somebody has written there since it was `seen`: then it is as it was
 */
export async function fillDatabase(from: string, to: string, seen: Written, signal: AbortSignal): Promise<boolean> {
  const filling: Filling = { from, to, seen, busyTimeoutMs: BUSY_TIMEOUT_MS };
  for (;; await sleep(LOCKED_RETRY_MS, undefined, { signal })) {
    try {
      return await inThread(fillPages, filling, signal);
    } catch (error) {
      const isLocked = error instanceof Error && "errcode" in error && error.errcode === NO_ERROR;
      if (!isLocked && sqliteProblem(error) !== "busy") throw error;
    }
  }
}

/** Runs in a thread: see inThread. */
async function fillPages({ from, to, seen, busyTimeoutMs }: Filling): Promise<boolean> {
  const { backup, DatabaseSync } = globalThis.process.getBuiltinModule("node:sqlite");
  const { renameSync, statSync } = globalThis.process.getBuiltinModule("node:fs");
  let source = new DatabaseSync(from, { timeout: busyTimeoutMs });
  let isSame: boolean | undefined;
  // called first when a few pages are in memory, nothing is in the file, and nobody else can write any more
  const progress = () => {
    isSame ??= seen.every(([file, time]) => {
      const found = statSync(file, { bigint: true, throwIfNoEntry: false });
      return (found?.size ? found.mtimeNs : 0n) === time;
    });
    if (!isSame) throw new Error("somebody has written there");
  };
  try {
    const target = new DatabaseSync(to, { timeout: busyTimeoutMs });
    const [mode, size] = ["journal_mode", "page_size"].map((name) => target.prepare(`PRAGMA ${name}`).get()![name]);
    target.close();
    // the size of pages can't change in WAL mode
    if (mode === "wal" && source.prepare("PRAGMA page_size").get()!.page_size !== size) {
      source.exec(`PRAGMA journal_mode = DELETE; PRAGMA page_size = ${size}`);
      // a VACUUM in place may give rows other rowids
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

/** Runs in a thread, too: see inThread. */
function copyFile({ from, to, busyTimeoutMs, limitMs }: Moment): boolean {
  const { DatabaseSync } = globalThis.process.getBuiltinModule("node:sqlite");
  const { spawnSync } = globalThis.process.getBuiltinModule("node:child_process");
  const source = new DatabaseSync(from);
  const read = () => source.prepare("SELECT 1 FROM sqlite_schema").get();
  const nap = new Int32Array(new SharedArrayBuffer(4));
  try {
    source.exec("BEGIN");
    // SQLite itself asks every 100 ms: beside an application that hardly pauses, it may find the file locked for seconds
    for (const end = performance.now() + busyTimeoutMs; performance.now() < end; Atomics.wait(nap, 0, 0, 1)) {
      try {
        read();
        break;
      } catch { /* it is thrown below, if it stays */ }
    }
    read();
    // if somebody has switched meanwhile, the file lacks what is in the WAL
    if (source.prepare("PRAGMA journal_mode").get()!.journal_mode === "wal") return false;
    return spawnSync("cp", ["--", from, to], { timeout: limitMs, stdio: "ignore" }).status === 0;
  } finally {
    source.close();
  }
}

/** Runs in a thread, too: see inThread. */
async function copyPages({ from, to, held, busyTimeoutMs, syncedBytes }: Copying): Promise<void> {
  const { backup, DatabaseSync } = globalThis.process.getBuiltinModule("node:sqlite");
  const { closeSync, fdatasyncSync, fstatSync, openSync } = globalThis.process.getBuiltinModule("node:fs");
  const source = new DatabaseSync(from, { timeout: busyTimeoutMs });
  // nobody else has the file open, whose locks would go with this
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
