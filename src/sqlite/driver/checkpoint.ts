/**
 * Marmot's part of the checkpoints. While the application rests the WAL is kept empty: a backup that is put into the place
 * of the database has the same -wal, and whoever opens it would get a mixture of both. SQLite's automatic checkpoint is off
 * on this connection, since it would not look whether the file is still in its place: it would write what was committed to
 * the new file into the old one.
 */
import type { Database, Statement } from "../../core/database_interface.ts";
import type { Clock, OpenTransactions, Runtime } from "../../core/runtime_interface.ts";
import { isReplaced, ReplacedError, sqliteProblem, sqliteVersion } from "./connection.ts";
import { checkpoint } from "./pragmas.ts";
import { hasWalResetBug } from "./wal_guard.ts";

/** Pages in the WAL that are to be copied at once, whoever writes: as many as SQLite's automatic checkpoint takes */
const MOST_PAGES = 1_000;
/** The WAL is looked at this often, ms, and less often while it can't be emptied yet: only its size counts then */
const LOOK_MS = 5;
const SIZE_MS = 50;
/**
 * The application rests when it has not committed for this long, ms: whoever stops it may put back a backup at once. What
 * acknowledges its last changes mostly comes within the second time, and one checkpoint does for both.
 */
const QUIET_MS = 3;
const ACKNOWLEDGED_MS = 20;
/** A commit of Marmot's this soon after one of the application's acknowledges it, for which it waits 50 ms itself. */
const FOLLOWS_MS = 100;
/** What comes from other nodes, and follows no commit of the application, comes to rest later, ms. */
const APPLIED_MS = 50;
/**
 * The first commit into an empty WAL waits for the disk, also where the application has chosen that none does. So the WAL is
 * emptied once in so long, ms, where somebody commits now and then all the time, and so many times more often before that. Where
 * others keep the disk busy, copying tells so, and it happens less often.
 */
const EMPTY_MS = 1_000;
const SPARE = 30;
/** Who has not committed for this long, ms, may have been stopped for a backup to be put back: no busy disk puts it off then. */
const STOPPED_MS = 5_000;
/** Copying that could not get on is tried again after so many times as long. */
const REST_TIMES = 20;
/** Somebody who reads is in the way. It is tried again after this part of the time he was, up to the limit, ms: Litestream always is. */
const RETRY_PART = 0.25;
const RETRY_LIMIT_MS = 60_000;
/**
 * A transaction that has only read so far can't write any more once the WAL was emptied. Where nobody can tell whether there
 * is one, the application must not have committed for this long, ms.
 */
const IDLE_MS = 1_000;

/**
 * Litestream copies the WAL, and begins with the whole database again where somebody else has emptied it. It reads all the
 * time, which keeps the WAL as it is, but for moments: so nobody must have committed for this long, ms.
 */
const LITESTREAM_MS = 10_000;
const LITESTREAM = "SELECT 1 FROM main.sqlite_schema WHERE name = '_litestream_seq'";

/** When somebody committed last, ms. */
export interface LastCommits {
  readonly ofOthers: number;
  readonly own: number;
}

export class WalUpkeep {
  private readonly look: Statement;
  private readonly copy: Statement;
  private readonly empty: Statement;
  private readonly litestream: Statement;
  private lookAfter = -Infinity;
  private sizeAfter = -Infinity;
  /** the last commit then */
  private lookedFor = -Infinity;
  private copyAfter = -Infinity;
  private retryAfter = -Infinity;
  private refusedAt: number | undefined;
  /** pages in the WAL when it was looked at last */
  private pages = 0;
  /** as if it had been tried at each EMPTY_MS until then */
  private triedUntil = -Infinity;
  private readonly clock: Clock;
  /** undefined where nobody can tell */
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
   * Does what is due.
   * @param busy there is something else to do
   * @returns when to call it again, ms
   * @throws ReplacedError
   */
  step(last: LastCommits, busy: boolean): number {
    const now = this.clock.now();
    const commit = Math.max(last.ofOthers, last.own);
    const mayTry = Math.max(this.spacedUntil(commit), restsAt(last));
    const due = Math.min(this.sizeAfter, mayTry);
    // the first look after a commit waits for nothing else: a backup may be put back right now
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

  /** Is it emptied as soon as the application rests, and nothing else is to be written? */
  isWatched(now: number): boolean {
    return now >= this.triedUntil;
  }

  /**
   * The file lost its place, and nobody has committed since: what is left in the WAL is the old file's, and must not be read
   * together with the new one.
   */
  leave(): void {
    if (this.db.walGuard?.isWalDeleted()) return;
    try {
      if (this.run(this.look)[0] > 0) this.run(this.empty);
    } catch {
      // whatever is wrong with the old file, the new one is what counts
    }
  }

  private copyMuch(start: number): number {
    const [pages, copied] = this.copyPages();
    const end = this.clock.now();
    // a reader is in the way: it takes ever longer to find that out
    if (pages - copied >= MOST_PAGES) this.copyAfter = end + REST_TIMES * (end - start);
    return LOOK_MS;
  }

  private tryToEmpty(start: number, commit: number, isCopied: boolean): number {
    if (!isCopied) {
      // what takes long comes first, without a lock that writers wait for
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

  /** Copying does not tell of what was committed meanwhile, which would be copied under the lock when the WAL is emptied. */
  private isCopied(): boolean {
    const [pages, copied] = this.run(this.look);
    return pages === copied;
  }

  /** Copies what is in the WAL into the file, if that is still in its place. */
  private copyPages(): readonly [pages: number, copied: number] {
    // A checkpoint syncs the WAL before it copies. Syncing first shortens the time between the check and the writes.
    this.db.walGuard?.syncWal();
    this.requireSameFile();
    return this.run(this.copy);
  }

  private requireSameFile(): void {
    if (isReplaced(this.db)) throw new ReplacedError("the database file was replaced");
  }

  /** @returns how many pages are in the WAL, and how many of them are copied */
  private run(statement: Statement): readonly [pages: number, copied: number] {
    let release: (() => void) | undefined;
    try {
      if (this.needsGuard) release = this.db.walGuard?.protect();
      const [, pages, copied] = statement.get()!;
      return [Number(pages), Number(copied)];
    } catch (error) {
      // somebody else makes one
      if (sqliteProblem(error) === "busy") return [1, 0];
      throw error;
    } finally {
      release?.();
    }
  }
}

function restsAt({ ofOthers, own }: LastCommits): number {
  if (own < ofOthers) return ofOthers + ACKNOWLEDGED_MS;
  return own < ofOthers + FOLLOWS_MS ? Math.max(own, ofOthers + QUIET_MS) : own + APPLIED_MS;
}
