/** Decides what has expired without trusting any single reading of a clock. */

/**
 * Returns the latest of the times that is `maxAgeMs` older than the newest, or -Infinity. The longest step between two
 * times does not count, because it may be a jump of the clock.
 */
export function findExpiredTime(times: readonly number[], maxAgeMs: number): number {
  const sorted = times.toSorted((a, b) => b - a);
  let longestStepMs = 0;
  for (const [index, time] of sorted.entries()) {
    longestStepMs = Math.max(longestStepMs, (sorted[index - 1] ?? time) - time);
    if (sorted[0]! - time - longestStepMs >= maxAgeMs) return time;
  }
  return -Infinity;
}
