/** Aligns periodic work. Waking an idle process costs more than most polls, so polls that run together are cheaper. */

/** Timers can fire slightly early. A call this soon before a tick belongs to that tick. */
const EARLY_MS = 5;
const SECOND_MS = 1_000;

/** Returns the milliseconds until the monotonic clock reaches the next multiple of `intervalMs`. */
export function timeUntilTick(now: number, intervalMs: number): number {
  return intervalMs - (now + EARLY_MS) % intervalMs + EARLY_MS;
}

/** Rounds a pause of a second or more so that it ends on a whole second. A loop keeps its period. */
export function alignDelay(now: number, delayMs: number): number {
  return delayMs < SECOND_MS ? delayMs : Math.round((now + delayMs) / SECOND_MS) * SECOND_MS - now;
}

/** Like `setInterval` with aligned delays. Returns a function that stops the calls. */
export function setAlignedInterval(action: () => void, intervalMs: number): () => void {
  const schedule = (): ReturnType<typeof setTimeout> =>
    setTimeout(() => {
      timer = schedule();
      action();
    }, Math.ceil(alignDelay(performance.now(), intervalMs)));
  let timer = schedule();
  return () => clearTimeout(timer);
}
