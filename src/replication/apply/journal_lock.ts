/**
 * Takes the lock of a database with a rollback journal, where a commit needs a moment without readers. Overlapping
 * readers leave none, unless a writer keeps new ones out while it waits for the others.
 */
import type { Database } from "../../core/database_interface.ts";
import type { Clock } from "../../core/runtime_interface.ts";

/** Waiting fails an open transaction that goes on to write, so attempts only look for a gap for this long at first. */
const PATIENCE_MS = 250;
/** For CROWDED_MS after readers have left no gap, the patience only lets changes share a commit. */
const CROWDED_PATIENCE_MS = 20;
const CROWDED_MS = 3_000;
/** New readers are kept out for at most this long. The time doubles after each failure, for slower pages. */
const MIN_WAIT_MS = 100;
const MAX_WAIT_MS = 800;
/** The pause after a failure, as a multiple of its wait. It bounds what one long reader costs the others. */
const PAUSE_FACTOR = 9;
/** An attempt this long after the previous one belongs to another commit. */
const FORGET_AFTER_MS = 1_000;

export class JournalLock {
  private blocked: { readonly since: number; readonly triedAt: number } | undefined;
  private waitMs = MIN_WAIT_MS;
  private crowdedUntil = -Infinity;
  private pausedUntil = -Infinity;

  constructor(private readonly db: Pick<Database, "beginExclusive">, private readonly clock: Pick<Clock, "now">) {}

  /** Returns true if the attempts have been blocked for so long that the next one should wait. */
  isOverdue(patienceMs?: number): boolean {
    const now = this.clock.now();
    if (now - (this.blocked?.triedAt ?? now) > FORGET_AFTER_MS) this.blocked = undefined;
    patienceMs ??= now < this.crowdedUntil ? CROWDED_PATIENCE_MS : PATIENCE_MS;
    return this.blocked !== undefined && now - this.blocked.since >= patienceMs;
  }

  /**
   * Begins a write transaction, or throws if the database is locked. Returns false, without one, in WAL mode and during
   * a pause: against a continuous writer, only the quick attempts of an ordinary transaction help.
   */
  begin(mayWait: boolean): boolean {
    const start = this.clock.now();
    if (start < this.pausedUntil) return false;
    try {
      const hasBegun = this.db.beginExclusive?.(mayWait ? this.waitMs : 0) ?? false;
      // Only the full patience shows that readers overlap. A lone connection outlasts the short one too.
      if (mayWait && start >= this.crowdedUntil) this.crowdedUntil = start + CROWDED_MS;
      if (!mayWait) this.waitMs = MIN_WAIT_MS;
      this.blocked = undefined;
      return hasBegun;
    } catch (error) {
      const now = this.clock.now();
      this.blocked = { since: this.blocked?.since ?? start, triedAt: now };
      if (mayWait && now - start >= this.waitMs) this.recordFailedWait(now);
      throw error;
    }
  }

  private recordFailedWait(now: number): void {
    // If waiting has just worked, one page was probably slow.
    if (now >= this.crowdedUntil) [this.pausedUntil, this.blocked] = [now + PAUSE_FACTOR * this.waitMs, undefined];
    this.crowdedUntil = -Infinity;
    this.waitMs = Math.min(MAX_WAIT_MS, 2 * this.waitMs);
  }
}
