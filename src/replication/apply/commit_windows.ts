/**
 * Schedules Marmot's write transactions in the gaps (windows) between the application's transactions. If Marmot commits
 * after a deferred transaction has read, SQLite fails that transaction's first write immediately, regardless of its
 * busy timeout.
 */
import type { Database } from "../../core/database_interface.ts";
import type { Clock, OpenTransactions, Runtime } from "../../core/runtime_interface.ts";
import { BusyError } from "../../sqlite/driver/connection.ts";

/**
 * The delay between checks for a window. It grows to POLL_BACKOFF_RATIO of the time already waited, because each
 * further check is less likely to succeed.
 */
const LOOK_MS = 1;
const LOOK_PART = 0.02;
/** A reader of only a few rows finishes within this many probes, each of which takes about 10 µs. */
const BRIEF_LOOKS = 15;
/** The maximum wait for a single transaction that stays open. */
const PATIENCE_MS = 1_000;
/**
 * An application that runs transactions back to back leaves no window. Marmot then commits anyway, failing one
 * transaction, after this many application commits or after MAX_TOTAL_WAIT_MS, whichever comes first.
 */
const COMMITS = 200;
const WITHOUT_WINDOW_MS = 5_000;
/**
 * After waiting this long across several application transactions, Marmot applies as much as it can at once, and then
 * lets new messages accumulate for the same time.
 */
const GATHER_MS = 500;
/** The maximum wait while a backlog exceeds one transaction. With longer waits the backlog would never clear. */
const BEHIND_MS = 10;
/**
 * Some applications always start a transaction right after the previous one, and each interrupted attempt holds the
 * write lock for nothing. After an interruption, a window is therefore used only if it lasts for this many probes. This
 * caution lasts for MIN_CAUTION_MS and doubles with each interruption, up to MAX_CAUTION_MS.
 */
const LASTING_LOOKS = 50;
const WARY_MS = 100;
const WARY_LIMIT_MS = 1_000;

/**
 * A transaction that ran this long commits without checking for readers, because a retry would hold the lock for as
 * long again.
 */
const LONG_MS = 250;

/** Rolls back a transaction because the application started one before the commit. */
class InterruptedError extends Error {}

/** The state of an ongoing wait for a window. */
interface Obstacle {
  readonly since: number;
  /** The commit that the application was reading when the wait began. */
  readonly commit: number;
  /** The commit that the application was last seen reading. `readingSince` is when that was first observed. */
  reading: number;
  readingSince: number;
}

export class CommitWindows {
  /** Undefined if the platform cannot detect other processes' transactions. */
  private readonly others: OpenTransactions | undefined;
  private readonly clock: Clock;
  private obstacle: Obstacle | undefined;
  /**
   * True if the wait has reached its limit, so the current transaction proceeds and may fail one of the application's.
   */
  private isDue = false;
  /** True if the last attempt was told to apply as much as possible. */
  private tookAll = false;
  /** True from when such an attempt leaves messages queued until the queues are empty. */
  private isBehind = false;
  /** No transaction starts before this time. */
  private after = -Infinity;
  private waryMs = 0;
  private waryUntil = -Infinity;

  constructor(private readonly db: Database, { clock, openTransactions }: Runtime) {
    [this.clock, this.others] = [clock, openTransactions?.(db.path)];
  }

  /**
   * Runs `action`, which performs one transaction, if there is a window or the wait for one has reached its limit.
   * @param action receives true if it should apply as much as possible, because the next window may be far off
   * @returns undefined, with nothing changed, if the application is in a transaction or started one before the commit,
   * or if messages are being left to accumulate
   */
  take<T>(action: (takesAll: boolean) => T): T | undefined {
    this.isDue = false;
    if (this.clock.now() < this.after || !this.isWindow()) return undefined;
    const start = this.clock.now();
    this.db.beforeCommit = () => {
      const mayWait = !this.isBehind && this.clock.now() - start < LONG_MS;
      if (mayWait && !this.isFree()) {
        throw new InterruptedError("the application started a transaction");
      }
    };
    // If an application transaction has to fail, get as much done as possible in return. The rest of a backlog is
    // throttled as usual.
    this.tookAll = this.isDue || (!this.isBehind && this.hasWaited);
    try {
      return action(this.tookAll);
    } catch (error) {
      if (!(error instanceof InterruptedError)) throw error;
      this.waryMs = Math.min(WARY_LIMIT_MS, Math.max(WARY_MS, 2 * this.waryMs));
      this.waryUntil = this.clock.now() + this.waryMs;
      return undefined;
    } finally {
      this.db.beforeCommit = undefined;
    }
  }

  /**
   * Like `tryRun`, for a transaction that does not apply queued messages.
   * @throws BusyError, with nothing changed, if there is no window
   */
  between<T>(action: () => T): T {
    const done = this.take(() => [action()] as const);
    if (done === undefined) throw new BusyError("the application is inside a transaction");
    this.obstacle = undefined;
    return done[0];
  }

  /** The delay before the next attempt after `tryRun` has returned undefined. */
  get pauseMs(): number {
    const now = this.clock.now();
    return Math.max(LOOK_MS, this.after - now, LOOK_PART * (now - (this.obstacle?.since ?? now)));
  }

  /**
   * Ends the wait after an apply transaction has committed.
   * @param hasMore true if messages are still queued
   */
  committed(isMore: boolean): void {
    const { hasWaited } = this;
    this.after = hasWaited && !isMore ? this.clock.now() + GATHER_MS : -Infinity;
    if (!hasWaited) this.waryMs = 0;
    this.isBehind = isMore && (this.isBehind || this.tookAll);
    this.obstacle = undefined;
  }

  /** True if the wait has lasted at least ACCUMULATE_MS and the application has committed during it. */
  private get hasWaited(): boolean {
    const { obstacle } = this;
    if (obstacle === undefined || obstacle.reading === obstacle.commit) return false;
    return this.clock.now() - obstacle.since >= GATHER_MS;
  }

  /** Like `mayCommit`, but after a recent interruption the window must also last for CAUTIOUS_PROBES. */
  private isWindow(): boolean {
    if (!this.isFree()) return false;
    if (this.others === undefined || this.isDue || this.clock.now() >= this.waryUntil) return true;
    for (let look = 0; look < LASTING_LOOKS; look++) {
      if (this.others.writing() || this.others.reading() !== undefined) return false;
    }
    return true;
  }

  /** Returns true if a commit would fail no application transaction, or if the wait has reached its limit. */
  private isFree(): boolean {
    if (this.others === undefined) return true;
    let reading: number | undefined;
    for (let look = 0; look < BRIEF_LOOKS; look++) {
      reading = this.others.reading();
      if (reading === undefined) return true;
    }
    return this.isDue = this.isLongEnough(reading!, this.clock.now());
  }

  /**
   * Updates the wait and returns true if it has reached one of its limits.
   * @param reading the commit that an open application transaction has read
   */
  private isLongEnough(reading: number, now: number): boolean {
    const obstacle = this.obstacle ??= { since: now, commit: reading, reading, readingSince: now };
    if (obstacle.reading !== reading) [obstacle.reading, obstacle.readingSince] = [reading, now];
    if (this.isBehind) return now - obstacle.since >= BEHIND_MS;
    const isStream = reading - obstacle.commit >= COMMITS || now - obstacle.since >= WITHOUT_WINDOW_MS;
    return isStream || now - obstacle.readingSince >= PATIENCE_MS;
  }
}
