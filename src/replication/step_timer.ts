/** Wakes the loop at its deadline. Until then, it polls for the few changes that cause no event. */
import { type Alarm, AlarmTimer } from "../core/async.ts";
import { timeUntilTick } from "../core/ticks.ts";
import { RECHECK_MS } from "./commit_decision.ts";
import type { Housekeeping, HousekeepingOptions } from "./housekeeping.ts";

export class StepTimer {
  private readonly timer: AlarmTimer;
  /** The deadline, if the timer is set for an earlier poll. */
  private until: number | undefined;

  constructor(private readonly parts: HousekeepingOptions & { readonly housekeeping: Housekeeping }, alarm: Alarm) {
    const { clock } = parts.runtime;
    const ring = () => {
      if (this.until === undefined || this.hasNews()) alarm.ring();
      else this.ringAfter(this.until - clock.now(), clock.now());
    };
    this.timer = new AlarmTimer({ ring }, clock);
  }

  /** See `AlarmTimer.ringAfter`. */
  ringAfter(ms: number, since: number): void {
    const { runtime: { clock }, commits, apply } = this.parts;
    const intervalMs = apply.waitReason === "application" ? RECHECK_MS : commits.getPollIntervalMs(since);
    // Aligned polls keep their timer across steps, and share a wake-up with other tasks.
    const pollMs = timeUntilTick(clock.now(), intervalMs);
    this.until = Math.ceil(pollMs) < Math.floor(ms) ? clock.now() + ms : undefined;
    this.timer.ringAfter(this.until === undefined ? ms : pollMs, since);
  }

  cancel(): void {
    this.until = undefined;
    this.timer.cancel();
  }

  private hasNews(): boolean {
    const { commits, apply, gaps, housekeeping } = this.parts;
    try {
      // An operator may replace the file right after stopping the application, so the WAL must then be emptied.
      if (housekeeping.sawApplicationAtWork && !apply.isApplicationAtWork) return true;
      return (apply.waitReason === "application" && gaps.checkRequest()) || commits.mayHaveChanged();
    } catch {
      // The step meets the same error, and handles it.
      return true;
    }
  }
}
