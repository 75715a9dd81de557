/** Helpers for waits that can be aborted or woken early. */
import type { Clock } from "./runtime_interface.ts";

/** Settles like `promise`, or rejects with the signal's reason if the signal is aborted first. */
export function untilAborted<T>(promise: Promise<T>, signal: AbortSignal): Promise<T> {
  // The abandoned operation usually fails for the same reason, and an unhandled rejection would end the process.
  if (signal.aborted) promise.catch(() => {});
  signal.throwIfAborted();
  const { promise: aborted, reject } = Promise.withResolvers<never>();
  const abort = () => reject(signal.reason);
  signal.addEventListener("abort", abort, { once: true });
  return Promise.race([promise, aborted]).finally(() => signal.removeEventListener("abort", abort));
}

/** Sleeps and returns true, or returns false as soon as the signal is aborted. */
export async function sleepUnlessAborted(
  clock: Pick<Clock, "sleep">,
  ms: number,
  signal: AbortSignal,
): Promise<boolean> {
  try {
    await clock.sleep(ms, signal);
  } catch (error) {
    if (!signal.aborted) throw error;
  }
  return !signal.aborted;
}

/** Wakes a sleeping loop. */
export class Alarm {
  private nextRing = Promise.withResolvers<void>();

  ring(): void {
    this.nextRing.resolve();
    this.nextRing = Promise.withResolvers();
  }

  /** Returns a promise for the next `ring`. Call it before doing work, so that a ring during the work is not missed. */
  next(): Promise<void> {
    return this.nextRing.promise;
  }

  /** Resolves at the next `ring`, or as soon as the signal is aborted. */
  async nextUnlessAborted(signal: AbortSignal): Promise<void> {
    if (!signal.aborted) await untilAborted(this.next(), signal).catch(() => {/* Only the abort can reject it. */});
  }
}

/** A shared abort reason. Without one, every `abort()` would create an exception and capture a stack trace. */
const WOKEN = new Error("woken");

/** Timers are no more precise than this. */
const TIMER_TOLERANCE_MS = 1;

/** Rings an alarm at a deadline. A loop that is often woken early keeps one timer for as long as its deadline stays. */
export class AlarmTimer {
  private pending: { readonly at: number; readonly stop: AbortController } | undefined;

  constructor(private readonly alarm: Pick<Alarm, "ring">, private readonly clock: Clock) {}

  /** Replaces the deadline. @param since the earliest time from which the caller may have counted `ms` */
  ringAfter(ms: number, since: number): void {
    const at = this.clock.now() + ms;
    const previous = this.pending?.at ?? Infinity;
    if (previous >= since + ms && previous <= at + TIMER_TOLERANCE_MS) return;
    this.cancel();
    const pending = this.pending = { at, stop: new AbortController() };
    this.clock.sleep(ms, pending.stop.signal).then(() => {
      if (this.pending === pending) this.pending = undefined;
      this.alarm.ring();
    }, () => {/* Only the cancellation can reject it. */});
  }

  cancel(): void {
    this.pending?.stop.abort(WOKEN);
    this.pending = undefined;
  }
}

/** Waits until `sleep` ends or `woken` resolves, and then cancels the sleep. */
export async function sleepUntilWoken(
  woken: Promise<void>,
  sleep: (signal: AbortSignal) => Promise<unknown>,
): Promise<void> {
  const stop = new AbortController();
  try {
    await Promise.race([woken, sleep(stop.signal)]);
  } finally {
    stop.abort(WOKEN);
  }
}

/** Returns a signal that is aborted when `sleep` ends. Calling `stop` cancels the timer. */
export function deadline(sleep: (stop: AbortSignal) => Promise<void>): { signal: AbortSignal; stop(): void } {
  const expired = new AbortController();
  const cancelled = new AbortController();
  sleep(cancelled.signal).then(() => expired.abort(new Error("the operation timed out")), () => {});
  return { signal: expired.signal, stop: () => cancelled.abort() };
}
