/**
 * Puts Marmot's transactions between those of the application. SQLite refuses, at once and whatever the timeout, a
 * transaction that has read and wants to write after somebody else has committed.
 */
import type { Database } from "../../core/database_interface.ts";
import type { Clock, OpenTransactions, Runtime } from "../../core/runtime_interface.ts";
import { BusyError } from "../../sqlite/driver/connection.ts";

/** Pause before a window is looked for again, ms; longer after a long wait, by this part of it: then each look matters less */
const LOOK_MS = 1;
const LOOK_PART = 0.02;
/** Whoever reads a few rows only is gone after so many looks, of some 10 µs each */
const BRIEF_LOOKS = 15;
/** A transaction that stays open is waited for so long, ms */
const PATIENCE_MS = 1_000;
/**
 * An application that begins its next transaction at once leaves no window. One of so many is refused then, or one in so long,
 * ms, where they take longer.
 */
const COMMITS = 200;
const WITHOUT_WINDOW_MS = 5_000;
/**
 * What had to wait for longer than this, ms, for one transaction after the other is taken together, and what comes next is
 * gathered for as long.
 */
const GATHER_MS = 500;
/** Where more has piled up than one transaction could take, each waits no longer than this, ms, or it would never end. */
const BEHIND_MS = 10;
/**
 * Each try holds the write lock for a moment. After somebody came before the commit, a window is used only if it lasts for so
 * many looks, since there are applications that come at once each time. That is so for a while, ms, twice as long each time.
 */
const LASTING_LOOKS = 50;
const WARY_MS = 100;
const WARY_LIMIT_MS = 1_000;

/** After a transaction that took longer than this, ms, nobody is looked for before its commit: it would hold the lock as long again. */
const LONG_MS = 250;

class InterruptedError extends Error {}

/** What is in the way of a transaction that waits. */
interface Obstacle {
  readonly since: number;
  /** the last commit then */
  readonly commit: number;
  /** the last commit that was read by whoever is inside now, and since when that is known */
  reading: number;
  readingSince: number;
}

export class CommitWindows {
  /** undefined where nobody can tell */
  private readonly others: OpenTransactions | undefined;
  private readonly clock: Clock;
  private obstacle: Obstacle | undefined;
  /** the transaction that is made waits no longer, and somebody is refused */
  private isDue = false;
  private tookAll = false;
  private isBehind = false;
  /** nothing is tried before */
  private after = -Infinity;
  private waryMs = 0;
  private waryUntil = -Infinity;

  constructor(private readonly db: Database, { clock, openTransactions }: Runtime) {
    [this.clock, this.others] = [clock, openTransactions?.(db.path)];
  }

  /**
   * Runs `action`, which makes one transaction, if nobody is inside of another one.
   * @param action is told whether to take all it can, since the next one may have to wait again
   * @returns undefined when somebody is, or came before the commit: nothing was changed then
   */
  take<T>(action: (takesAll: boolean) => T): T | undefined {
    this.isDue = false;
    if (this.clock.now() < this.after || !this.isWindow()) return undefined;
    const start = this.clock.now();
    this.db.beforeCommit = () => {
      const mayWait = !this.isBehind && this.clock.now() - start < LONG_MS;
      if (mayWait && !this.isFree()) {
        throw new InterruptedError("somebody began a transaction");
      }
    };
    // whoever is refused is so for as much as possible; the rest of a backlog leaves the lock to the application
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
   * Runs `action`, which makes one transaction that has nothing to do with those that are taken.
   * @throws BusyError when somebody is inside of another one: nothing was changed then
   */
  between<T>(action: () => T): T {
    const done = this.take(() => [action()] as const);
    if (done === undefined) throw new BusyError("the application is inside a transaction");
    this.obstacle = undefined;
    return done[0];
  }

  /** When to try again what was not taken, ms from now */
  get pauseMs(): number {
    const now = this.clock.now();
    return Math.max(LOOK_MS, this.after - now, LOOK_PART * (now - (this.obstacle?.since ?? now)));
  }

  /** @param isMore was something left to apply? */
  committed(isMore: boolean): void {
    const { hasWaited } = this;
    this.after = hasWaited && !isMore ? this.clock.now() + GATHER_MS : -Infinity;
    if (!hasWaited) this.waryMs = 0;
    this.isBehind = isMore && (this.isBehind || this.tookAll);
    this.obstacle = undefined;
  }

  private get hasWaited(): boolean {
    const { obstacle } = this;
    if (obstacle === undefined || obstacle.reading === obstacle.commit) return false;
    return this.clock.now() - obstacle.since >= GATHER_MS;
  }

  private isWindow(): boolean {
    if (!this.isFree()) return false;
    if (this.others === undefined || this.isDue || this.clock.now() >= this.waryUntil) return true;
    for (let look = 0; look < LASTING_LOOKS; look++) {
      if (this.others.writing() || this.others.reading() !== undefined) return false;
    }
    return true;
  }

  private isFree(): boolean {
    if (this.others === undefined) return true;
    let reading: number | undefined;
    for (let look = 0; look < BRIEF_LOOKS; look++) {
      reading = this.others.reading();
      if (reading === undefined) return true;
    }
    return this.isDue = this.isLongEnough(reading!, this.clock.now());
  }

  /** @param reading what somebody who is inside has read */
  private isLongEnough(reading: number, now: number): boolean {
    const obstacle = this.obstacle ??= { since: now, commit: reading, reading, readingSince: now };
    if (obstacle.reading !== reading) [obstacle.reading, obstacle.readingSince] = [reading, now];
    if (this.isBehind) return now - obstacle.since >= BEHIND_MS;
    const isStream = reading - obstacle.commit >= COMMITS || now - obstacle.since >= WITHOUT_WINDOW_MS;
    return isStream || now - obstacle.readingSince >= PATIENCE_MS;
  }
}
