/**
 * Keeps Marmot's commits out of the time in which leased work runs, and its bookkeeping out of the application's other
 * work. A commit window is not enough, because it cannot protect a deferred transaction that starts while Marmot holds
 * the write lock. See docs/internals/pacing.md.
 */
import type { Clock } from "../core/runtime_interface.ts";
import { BusyError } from "../sqlite/driver/connection.ts";

/** The interval at which a postponed commit is reconsidered. The end of work wakes the loop sooner. */
export const POSTPONED_POLL_MS = 50;
/** An awaited commit waits only for work that is younger than this. `GET /position` fails after 5 seconds. */
const SHORT_WORK_MS = 2_000;
/** Any other commit counts as awaited once the application has been idle for `idleMs`, or after `maxMs`. */
const LIMITS = { idleMs: 2_000, maxMs: 30_000 };
/** The same limits while the running work has changed the schema. Its rows are published only at its end anyway. */
const MIGRATION_LIMITS = { idleMs: 20_000, maxMs: 600_000 };
/** The same limits without leased work. Nothing announces the end of such work, so only a pause shows it. */
const UNLEASED_LIMITS = { ...LIMITS, idleMs: 750 };
/** New requests are held if the running ones have left no gap for this long. */
const HOLD_AFTER_MS = 1_000;
/** A hold is abandoned if no work ends for this long, and uses the gap for at most MAX_GAP_MS. */
const MAX_STALL_MS = 250;
const MAX_GAP_MS = 50;
/** Holds take at most this share of the time. Those for awaited commits may borrow that of the next BORROWED_MS. */
const HOLD_SHARE = 0.05;
const BORROWED_MS = 20_000;

/** Ends a step that cannot continue without a commit. */
export class PostponedError extends BusyError {}

export interface WorkGapOptions {
  readonly clock: Pick<Clock, "now">;
  /** The longest delay of an awaited commit. With 0, no commit is postponed. */
  readonly maxDelayMs: number | undefined;
  /** Returns the start times of the requests and commands that may begin a transaction at any moment. */
  readonly listWork: () => readonly number[];
  readonly hasWaiters: () => boolean;
  readonly isMigrating: () => boolean;
  /** Returns true if the application has no open transaction, and has not committed since the given time. */
  readonly isIdleSince: (time: number) => boolean;
  /** Returns true if another process has asked for the commits since the previous call. */
  readonly takeRequest: () => boolean;
}

export class WorkGaps {
  /** Set from the first postponed commit until none is left. */
  private postponedSince: number | undefined;
  private wasPostponedInStep = false;
  /** True once postponed bookkeeping has become due, until none is left. */
  private isBookkeepingDue = false;
  /** The requests since `postponedSince`. The first may stem from a wait that has ended. */
  private requests = 0;
  private hold: { readonly since: number; running: number; progressAt: number } | undefined;
  /** The time at which the holds so far amount to HOLD_SHARE. */
  private repaidAt = -Infinity;

  constructor(private readonly options: WorkGapOptions) {}

  /** True while no work may be admitted. */
  get isHolding(): boolean {
    return this.hold !== undefined;
  }

  get hasWork(): boolean {
    return this.options.maxDelayMs !== 0 && this.options.listWork().length > 0;
  }

  /**
   * Returns true if a commit must wait for the running work. Otherwise it still needs a commit window.
   * @param isAwaited returns true if a client or another node needs the commit
   */
  postpones(isAwaited: () => boolean): boolean {
    if (!this.hasWork) return false;
    const { clock, listWork, hasWaiters, isMigrating, isIdleSince, maxDelayMs = Infinity } = this.options;
    const now = clock.now();
    const waitedMs = now - (this.postponedSince ??= now);
    const { idleMs, maxMs } = isMigrating() ? MIGRATION_LIMITS : LIMITS;
    if (waitedMs >= idleMs && this.options.takeRequest()) this.requests++;
    const isDue = waitedMs >= maxMs || isAwaited() ||
      (waitedMs >= idleMs && (this.requests > 1 || isIdleSince(now - idleMs)));
    const isShort = (since: number) => now - since < Math.min(SHORT_WORK_MS, maxDelayMs);
    if (isDue && !listWork().some(isShort)) return false;
    if (this.hold === undefined && hasWaiters() && !isMigrating()) {
      const mayHold = isDue
        ? now >= this.repaidAt - BORROWED_MS
        : now >= this.repaidAt && waitedMs >= HOLD_AFTER_MS && listWork().every(isShort);
      if (mayHold) this.hold = { since: now, running: listWork().length, progressAt: now };
    }
    // The next request is about to start, and it should see the commit.
    if (isDue && hasWaiters() && !this.isDraining(now)) return false;
    return this.wasPostponedInStep = true;
  }

  /** True if no leased work runs, and the application has paused. */
  get isIdle(): boolean {
    return !this.hasWork && this.options.isIdleSince(this.options.clock.now() - UNLEASED_LIMITS.idleMs);
  }

  /** Like `postpones`, for a commit that carries no other node's change. It also waits for work without the lease. */
  postponesBookkeeping(isAwaited: () => boolean): boolean {
    const { clock, maxDelayMs, takeRequest } = this.options;
    if (maxDelayMs === 0 || this.hasWork || this.isHolding) return false;
    // A wait that has ended may have left a request.
    if (this.postponedSince === undefined) takeRequest();
    const waitedMs = clock.now() - (this.postponedSince ??= clock.now());
    this.isBookkeepingDue ||= takeRequest() || waitedMs >= UNLEASED_LIMITS.maxMs || isAwaited() || this.isIdle;
    return !this.isBookkeepingDue;
  }

  /**
   * Call it after the commits of each step, and before admitting work.
   * @returns the time until the next call is due, in milliseconds
   */
  finishStep(hasQueuedMessages: boolean): number {
    const { hold, wasPostponedInStep, options: { clock, listWork } } = this;
    const isFinished = !wasPostponedInStep && !hasQueuedMessages;
    this.wasPostponedInStep = false;
    if (isFinished) [this.postponedSince, this.requests, this.isBookkeepingDue] = [undefined, 0, false];
    if (hold === undefined) return Infinity;
    const [now, running] = [clock.now(), listWork().length];
    if (running < hold.running) [hold.running, hold.progressAt] = [running, now];
    const remainingMs = hold.progressAt + (running > 0 ? MAX_STALL_MS : MAX_GAP_MS) - now;
    if (!isFinished && remainingMs > 0) return remainingMs;
    this.repaidAt = Math.max(this.repaidAt, hold.since) + (now - hold.since) / HOLD_SHARE;
    this.hold = undefined;
    return Infinity;
  }

  private isDraining(now: number): boolean {
    const { hold, options: { listWork } } = this;
    return hold !== undefined && (listWork().length < hold.running || now < hold.progressAt + MAX_STALL_MS);
  }
}
