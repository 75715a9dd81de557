/**
 * Schedules Marmot's WAL checkpoints.
 *
 * The WAL is kept empty while the application is idle. A backup that replaces the database file would inherit the -wal
 * file, and readers would see a mixture of the two databases.
 *
 * SQLite's automatic checkpoints are disabled on this connection because they do not check whether the file was
 * replaced. They would write the new file's commits into the old file.
 */
import type { Database, Statement } from "../../core/database_interface.ts";
import type { Clock, OpenTransactions, Runtime } from "../../core/runtime_interface.ts";
import { isReplaced, ReplacedError, sqliteProblem, sqliteVersion } from "./connection.ts";
import { checkpoint } from "./pragmas.ts";
import { hasWalResetBug } from "./wal_guard.ts";

/** A checkpoint runs at this many uncheckpointed pages even during writes. This matches SQLite's default threshold. */
const MOST_PAGES = 1_000;
/** How often the WAL is polled. While it cannot be truncated, only its size matters and the longer interval applies. */
const LOOK_MS = 5;
const SIZE_MS = 50;
/**
 * The application is considered idle this long after its last commit, because an operator may replace the file right
 * after stopping it. Marmot's acknowledgement of that commit usually follows within `ACK_WAIT_MS`, and waiting for it
 * lets one checkpoint cover both commits.
 */
const QUIET_MS = 3;
const ACKNOWLEDGED_MS = 20;
/**
 * A commit by Marmot this soon after an application commit is treated as its acknowledgement, which Marmot delays by up
 * to 50 ms.
 */
const FOLLOWS_MS = 100;
/** The longer idle delay after a commit that applied remote changes and did not follow an application commit. */
const APPLIED_MS = 50;
/**
 * The first commit into an empty WAL waits for the disk, even if the application normally avoids syncing. Truncation is
 * therefore limited to once per interval, after an initial burst of `TRUNCATE_BURST`. Slow checkpoints indicate a busy
 * disk and lengthen the interval.
 */
const EMPTY_MS = 1_000;
const SPARE = 30;
/**
 * After this long without a commit, the application may have been stopped for a restore, so the rate limit is lifted.
 */
const STOPPED_MS = 5_000;
/** The pause after a slow or blocked checkpoint, as a multiple of its duration. */
const REST_TIMES = 20;
/**
 * When a reader blocks truncation, the retry delay is this fraction of the time it has been blocked, up to
 * `MAX_RETRY_DELAY_MS`. Litestream blocks it permanently.
 */
const RETRY_PART = 0.25;
const RETRY_LIMIT_MS = 60_000;
/**
 * Truncating the WAL prevents an open read transaction from upgrading to a write. If open transactions cannot be
 * detected, truncation waits until the application has not committed for this long.
 */
const IDLE_MS = 1_000;

/**
 * The idle time required before truncation if Litestream is in use. Litestream copies the whole database again when
 * another process truncates the WAL. Its read transaction normally prevents that, but has brief gaps.
 */
const LITESTREAM_MS = 10_000;
const LITESTREAM = "SELECT 1 FROM main.sqlite_schema WHERE name = '_litestream_seq'";

/** The clock times of the latest commits by other connections and by Marmot. */
export interface LastCommits {
  readonly ofOthers: number;
  readonly own: number;
}

/** Checkpoints a large WAL and truncates the WAL when the database is idle. */
export class WalUpkeep {
  private readonly look: Statement;
  private readonly copy: Statement;
  private readonly empty: Statement;
  private readonly litestream: Statement;
  private lookAfter = -Infinity;
  private sizeAfter = -Infinity;
  /** The time of the latest commit as of the last poll. */
  private lookedFor = -Infinity;
  private copyAfter = -Infinity;
  private retryAfter = -Infinity;
  private refusedAt: number | undefined;
  /** The number of pages in the WAL at the last poll. */
  private pages = 0;
  /** The rate limit defers truncation until this time. Each attempt advances it by at least `TRUNCATE_INTERVAL_MS`. */
  private triedUntil = -Infinity;
  private readonly clock: Clock;
  /** Detects other processes' transactions. Undefined if the system does not support that. */
  private readonly others: OpenTransactions | undefined;
  /** If Marmot's own SQLite has the bug, its checkpoints need protection. Before 3.51, NOOP runs a checkpoint too. */
  private readonly needsGuard: boolean;

  constructor(private readonly db: Database, runtime: Runtime, version: string = sqliteVersion()) {
    this.needsGuard = hasWalResetBug(version);
    this.clock = runtime.clock;
    this.others = runtime.openTransactions?.(db.path);
    this.look = checkpoint(db, "NOOP");
    this.copy = checkpoint(db, "PASSIVE");
    this.empty = checkpoint(db, "TRUNCATE");
    this.litestream = db.prepare(LITESTREAM);
  }

  /**
   * Runs a checkpoint or truncates the WAL if either is due.
   * @param busy True if the caller has other work, which defers truncation.
   * @returns The delay in milliseconds until the next call.
   * @throws ReplacedError if the database file was replaced.
   */
  step(last: LastCommits, busy: boolean): number {
    const now = this.clock.now();
    const commit = Math.max(last.ofOthers, last.own);
    const mayTry = Math.max(this.spacedUntil(commit), restsAt(last));
    const due = Math.min(this.sizeAfter, mayTry);
    // Skip the poll interval for the first check after a commit, because the file may be replaced at any time.
    const soonest = commit === this.lookedFor ? Math.max(this.lookAfter, due) : due;
    if (now < soonest) return soonest - now;
    if (busy && now < this.sizeAfter) return LOOK_MS;
    this.lookedFor = commit;
    this.lookAfter = now + LOOK_MS;
    this.sizeAfter = now + SIZE_MS;
    if (this.needsGuard) this.requireSameFile();
    const [pages, copied] = this.run(this.look);
    if (pages <= 0) return Infinity;
    if (pages - copied >= MOST_PAGES && now >= this.copyAfter) return this.copyMuch(now);
    if (pages !== this.pages) [this.retryAfter, this.refusedAt] = [-Infinity, undefined];
    this.pages = pages;
    const idle = this.others === undefined && pages === copied ? last.ofOthers + IDLE_MS : -Infinity;
    const free = Math.max(mayTry, this.retryAfter, idle);
    if (busy || now < free) return Math.max(LOOK_MS, free - now);
    const calm = commit + LITESTREAM_MS;
    if (now < calm && this.litestream.get() !== undefined) return calm - now;
    return this.tryToEmpty(now, commit, pages === copied);
  }

  /** Returns true if the rate limit allows truncating the WAL as soon as the database is idle. */
  isWatched(now: number): boolean {
    return now >= this.triedUntil;
  }

  /**
   * Truncates the WAL after the database file was replaced, so that the old file's pages are not read with the new
   * file. Call this only if nothing has been committed since the replacement.
   */
  leave(): void {
    if (this.db.walGuard?.isWalDeleted()) return;
    try {
      if (this.run(this.look)[0] > 0) this.run(this.empty);
    } catch {
      // Errors on the old file do not affect the new one.
    }
  }

  private copyMuch(start: number): number {
    const [pages, copied] = this.copyPages();
    const end = this.clock.now();
    // A reader blocked the checkpoint. Back off, because each attempt takes longer as the WAL grows.
    if (pages - copied >= MOST_PAGES) this.copyAfter = end + REST_TIMES * (end - start);
    return LOOK_MS;
  }

  private tryToEmpty(start: number, commit: number, isCopied: boolean): number {
    if (!isCopied) {
      // Do the slow copying first, without a lock that blocks writers.
      this.copyPages();
      const busyDisk = Math.min(RETRY_LIMIT_MS, REST_TIMES * (this.clock.now() - start));
      this.triedUntil = Math.max(this.triedUntil, start - SPARE * EMPTY_MS) + EMPTY_MS + busyDisk;
    }
    const isEmpty = this.others?.reading() === undefined && this.isCopied() && this.run(this.empty)[0] === 0;
    const end = this.clock.now();
    if (isEmpty) return Infinity;
    this.refusedAt ??= start;
    this.retryAfter = end + Math.min(RETRY_LIMIT_MS, RETRY_PART * (end - this.refusedAt));
    return Math.max(LOOK_MS, Math.max(this.spacedUntil(commit), this.retryAfter) - end);
  }

  private spacedUntil(commit: number): number {
    return Math.min(this.triedUntil, commit + STOPPED_MS);
  }

  /**
   * Returns true if every page is checkpointed. A checkpoint's own result omits concurrent commits, whose pages
   * truncation would have to copy while holding the write lock.
   */
  private isCopied(): boolean {
    const [pages, copied] = this.run(this.look);
    return pages === copied;
  }

  /** Copies the WAL's pages into the database file after checking that the file was not replaced. */
  private copyPages(): readonly [pages: number, copied: number] {
    // A checkpoint syncs the WAL before it copies. Syncing first shortens the time between the check and the writes.
    this.db.walGuard?.syncWal();
    this.requireSameFile();
    return this.run(this.copy);
  }

  private requireSameFile(): void {
    if (isReplaced(this.db)) throw new ReplacedError("the database file was replaced");
  }

  /** Runs a checkpoint statement and returns the number of pages in the WAL and the number that are checkpointed. */
  private run(statement: Statement): readonly [pages: number, copied: number] {
    let release: (() => void) | undefined;
    try {
      if (this.needsGuard) release = this.db.walGuard?.protect();
      const [, pages, copied] = statement.get()!;
      return [Number(pages), Number(copied)];
    } catch (error) {
      // Another connection is running a checkpoint.
      if (sqliteProblem(error) === "busy") return [1, 0];
      throw error;
    } finally {
      release?.();
    }
  }
}

/** Returns the time from which the database counts as idle. */
function restsAt({ ofOthers, own }: LastCommits): number {
  if (own < ofOthers) return ofOthers + ACKNOWLEDGED_MS;
  return own < ofOthers + FOLLOWS_MS ? Math.max(own, ofOthers + QUIET_MS) : own + APPLIED_MS;
}
