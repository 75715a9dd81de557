/**
 * Schedules Marmot's WAL checkpoints.
 *
 * The WAL is kept empty while the application is idle. A backup that replaces the database file would inherit the -wal
 * file, and readers would see a mixture of the two databases. Truncation takes the write lock, so during a short pause
 * the pages are only checkpointed. Readers then ignore them for as long as any connection keeps the WAL index open.
 *
 * SQLite's automatic checkpoints are disabled on this connection because they do not check whether the file was
 * replaced. They would write the new file's commits into the old file.
 */
import type { Database, Statement } from "../../core/database_interface.ts";
import type { Clock, OpenTransactions, Runtime } from "../../core/runtime_interface.ts";
import { isReplaced, ReplacedError, sqliteProblem, sqliteVersion } from "./connection.ts";
import { prepareCheckpoint } from "./pragmas.ts";
import { hasWalResetBug } from "./wal_guard.ts";

/** A checkpoint runs at this many uncheckpointed pages even during writes. This matches SQLite's default threshold. */
const CHECKPOINT_THRESHOLD_PAGES = 1_000;
/** How often the WAL is polled. While it cannot be truncated, only its size matters and the longer interval applies. */
const POLL_INTERVAL_MS = 5;
const SIZE_POLL_INTERVAL_MS = 50;
/**
 * The application is considered idle this long after its last commit, because an operator may replace the file right
 * after stopping it. Marmot's acknowledgement of that commit may follow within `ACK_WAIT_MS`, and waiting for it
 * lets one checkpoint cover both commits.
 */
const IDLE_DELAY_MS = 3;
const ACK_WAIT_MS = 20;
/**
 * A commit by Marmot this soon after an application commit is treated as its acknowledgement, which Marmot delays by up
 * to 50 ms.
 */
const ACK_WINDOW_MS = 100;
/** The longer idle delay after a commit that applied remote changes and did not follow an application commit. */
const APPLY_IDLE_DELAY_MS = 50;
/**
 * The first commit into an empty WAL waits for the disk, even if the application normally avoids syncing. Truncation is
 * therefore limited to once per interval, after an initial burst of `TRUNCATE_BURST`. Slow checkpoints indicate a busy
 * disk and lengthen the interval.
 */
const TRUNCATE_INTERVAL_MS = 1_000;
const TRUNCATE_BURST = 30;
/**
 * After this long without a commit, the application may have been stopped for a restore, so the rate limit is lifted.
 */
const LONG_IDLE_MS = 5_000;
/** The pause after a slow or blocked checkpoint, as a multiple of its duration. */
const BACKOFF_FACTOR = 20;
/**
 * When a reader blocks truncation, the retry delay is this fraction of the time it has been blocked, up to
 * `MAX_RETRY_DELAY_MS`. Litestream blocks it permanently.
 */
const RETRY_FRACTION = 0.25;
const MAX_RETRY_DELAY_MS = 60_000;
/**
 * Truncating the WAL prevents an open read transaction from upgrading to a write. If open transactions cannot be
 * detected, truncation waits until the application has not committed for this long.
 */
const FALLBACK_IDLE_MS = 1_000;

/**
 * The idle time required before truncation if Litestream is in use. Litestream copies the whole database again when
 * another process truncates the WAL. Its read transaction normally prevents that, but has brief gaps.
 */
const LITESTREAM_IDLE_MS = 10_000;
const DETECT_LITESTREAM_SQL = "SELECT 1 FROM pragma_table_info('_litestream_seq', 'main')";

/** The clock times of the latest commits by other connections and by Marmot. */
export interface LastCommits {
  readonly external: number;
  readonly own: number;
  /** True if Marmot's commit only acknowledged entries, however late. */
  readonly wasBookkeeping?: boolean;
}

interface CheckpointOptions {
  /**
   * True from a replacement of the file until the WAL is empty. A backup often has a rollback journal, and opens in WAL
   * mode only because the WAL has pages. After a truncation, the open connections would lock out all later ones.
   */
  readonly isInherited?: boolean | undefined;
  /** Called after a checkpoint has written to the main file. */
  readonly onCheckpoint?: () => void;
  readonly version?: string;
}

/** Checkpoints a large WAL and truncates the WAL when the database is idle. */
export class WalCheckpointer {
  private isInherited: boolean;
  private readonly noopCheckpoint: Statement;
  private readonly passiveCheckpoint: Statement;
  private readonly truncateCheckpoint: Statement;
  private readonly detectLitestream: Statement;
  private nextPollAt = -Infinity;
  private nextSizePollAt = -Infinity;
  /** The time of the latest commit as of the last poll. */
  private polledCommitAt = -Infinity;
  private nextCheckpointAt = -Infinity;
  private retryAt = -Infinity;
  private blockedSince: number | undefined;
  /** The number of pages in the WAL at the last poll. */
  private pages = 0;
  /** The rate limit defers truncation until this time. Each attempt advances it by at least `TRUNCATE_INTERVAL_MS`. */
  private throttledUntil = -Infinity;
  private readonly clock: Clock;
  /** Detects other processes' transactions. Undefined if the system does not support that. */
  private readonly transactions: OpenTransactions | undefined;
  /** If Marmot's own SQLite has the bug, its checkpoints need protection. */
  private readonly needsGuard: boolean;

  constructor(private readonly db: Database, runtime: Runtime, private readonly options: CheckpointOptions = {}) {
    this.isInherited = options.isInherited === true;
    this.needsGuard = hasWalResetBug(options.version ?? sqliteVersion());
    this.clock = runtime.clock;
    this.transactions = runtime.openTransactions?.(db.path);
    this.noopCheckpoint = prepareCheckpoint(db, "NOOP");
    this.passiveCheckpoint = prepareCheckpoint(db, "PASSIVE");
    this.truncateCheckpoint = prepareCheckpoint(db, "TRUNCATE");
    this.detectLitestream = db.prepare(DETECT_LITESTREAM_SQL);
  }

  /**
   * Runs a checkpoint or truncates the WAL if either is due.
   * @param busy True if the caller has other work, which defers truncation.
   * @param mayLock False if the application may soon need the write lock. The WAL is then only checkpointed.
   * @returns The delay in milliseconds until the next call.
   * @throws ReplacedError if the database file was replaced.
   */
  step(last: LastCommits, busy: boolean, mayLock = true): number {
    const now = this.clock.now();
    const commit = Math.max(last.external, last.own);
    const allowedAt = Math.max(this.throttleDeadline(commit), computeIdleTime(last, mayLock));
    const due = Math.min(this.nextSizePollAt, allowedAt);
    // Skip the poll interval for the first check after a commit, because the file may be replaced at any time.
    const soonest = commit === this.polledCommitAt ? Math.max(this.nextPollAt, due) : due;
    if (now < soonest) return soonest - now;
    if (busy && now < this.nextSizePollAt) return POLL_INTERVAL_MS;
    this.polledCommitAt = commit;
    this.nextPollAt = now + POLL_INTERVAL_MS;
    this.nextSizePollAt = now + SIZE_POLL_INTERVAL_MS;
    const [pages, copied] = this.countPages();
    this.isInherited &&= pages > 0;
    if (pages <= 0) return Infinity;
    if (pages - copied >= CHECKPOINT_THRESHOLD_PAGES && now >= this.nextCheckpointAt) {
      return this.checkpointLargeWal(now);
    }
    if (pages !== this.pages) [this.retryAt, this.blockedSince] = [-Infinity, undefined];
    this.pages = pages;
    const idle = this.transactions === undefined && pages === copied ? last.external + FALLBACK_IDLE_MS : -Infinity;
    const truncateAt = Math.max(allowedAt, this.retryAt, idle);
    if (busy || now < truncateAt) return Math.max(POLL_INTERVAL_MS, truncateAt - now);
    const litestreamIdleAt = commit + LITESTREAM_IDLE_MS;
    if (now < litestreamIdleAt && this.detectLitestream.get() !== undefined) return litestreamIdleAt - now;
    return this.tryTruncate(now, commit, pages === copied, mayLock && !(this.isInherited && this.hasConnections));
  }

  /** Returns true if the rate limit allows truncating the WAL as soon as the database is idle. */
  canTruncateWhenIdle(now: number): boolean {
    return now >= this.throttledUntil;
  }

  /**
   * Truncates the WAL after the database file was replaced, so that the old file's pages are not read with the new
   * file. Call this only if nothing has been committed since the replacement.
   */
  discardOldWal(): void {
    if (this.db.walGuard?.isWalDeleted()) return;
    try {
      // Checkpointed pages do no harm to a connection that has already opened the new file. See `isInherited`.
      if (this.hasConnections && this.isCopied()) return;
      if (this.run(this.noopCheckpoint)[0] > 0) this.run(this.truncateCheckpoint);
    } catch {
      // Errors on the old file do not affect the new one.
    }
  }

  private get hasConnections(): boolean {
    return this.transactions?.hasConnections?.() === true;
  }

  private checkpointLargeWal(start: number): number {
    const [pages, copied] = this.copyPages();
    const end = this.clock.now();
    // A reader blocked the checkpoint. Back off, because each attempt takes longer as the WAL grows.
    if (pages - copied >= CHECKPOINT_THRESHOLD_PAGES) this.nextCheckpointAt = end + BACKOFF_FACTOR * (end - start);
    return POLL_INTERVAL_MS;
  }

  private tryTruncate(start: number, commit: number, isCopied: boolean, mayTruncate: boolean): number {
    this.requireSameFile();
    const hadConnections = this.hasConnections;
    if (!isCopied) {
      // Do the slow copying first, without a lock that blocks writers.
      this.copyPages();
      const backoffMs = Math.min(MAX_RETRY_DELAY_MS, BACKOFF_FACTOR * (this.clock.now() - start));
      this.throttledUntil = Math.max(this.throttledUntil, start - TRUNCATE_BURST * TRUNCATE_INTERVAL_MS) +
        TRUNCATE_INTERVAL_MS + backoffMs;
    }
    if (!mayTruncate && this.isCopied()) return Infinity;
    // A connection that was opened during the copy is about to start a transaction.
    const isStarting = !hadConnections && this.hasConnections;
    const isEmpty = mayTruncate && !isStarting && this.transactions?.reading() === undefined && this.isCopied() &&
      this.run(this.truncateCheckpoint)[0] === 0;
    const end = this.clock.now();
    this.isInherited &&= !isEmpty;
    if (isEmpty) return Infinity;
    this.blockedSince ??= start;
    this.retryAt = end + Math.min(MAX_RETRY_DELAY_MS, RETRY_FRACTION * (end - this.blockedSince));
    return Math.max(POLL_INTERVAL_MS, Math.max(this.throttleDeadline(commit), this.retryAt) - end);
  }

  private throttleDeadline(commit: number): number {
    return Math.min(this.throttledUntil, commit + LONG_IDLE_MS);
  }

  /**
   * Returns true if every page is checkpointed. A checkpoint's own result omits concurrent commits, whose pages
   * truncation would have to copy while holding the write lock.
   */
  private isCopied(): boolean {
    const [pages, copied] = this.countPages();
    return pages === copied;
  }

  /** Before SQLite 3.51, NOOP runs a real checkpoint and waits for the disk, so it is the last resort there. */
  private countPages(): readonly [pages: number, copied: number] {
    if (!this.needsGuard) return this.run(this.noopCheckpoint);
    const counts = this.transactions?.countWalPages?.();
    if (counts !== undefined) return counts;
    this.requireSameFile();
    return this.run(this.noopCheckpoint);
  }

  /** Copies the WAL's pages into the database file after checking that the file was not replaced. */
  private copyPages(): readonly [pages: number, copied: number] {
    // A checkpoint syncs the WAL before it copies. Syncing first shortens the time between the check and the writes.
    this.db.walGuard?.syncWal();
    this.requireSameFile();
    const counts = this.run(this.passiveCheckpoint);
    this.options.onCheckpoint?.();
    return counts;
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
function computeIdleTime({ external, own, wasBookkeeping }: LastCommits, mayAcknowledge: boolean): number {
  if (own < external) return external + (mayAcknowledge ? ACK_WAIT_MS : IDLE_DELAY_MS);
  const isAcknowledgement = wasBookkeeping || own < external + ACK_WINDOW_MS;
  return isAcknowledgement ? Math.max(own, external + IDLE_DELAY_MS) : own + APPLY_IDLE_DELAY_MS;
}
