/**
 * Staggers connection attempts so that an unreachable address, which takes seconds to fail, does not block the others.
 */
import { setTimeout as sleep } from "node:timers/promises";

/** The next attempt starts after this delay, or as soon as all earlier attempts have failed. */
const STAGGER_DELAY_MS = 250;

/**
 * Tries the candidates in order with overlapping attempts, and returns the first successful result.
 * @param discard receives the results of attempts that succeed later
 * @throws AggregateError with every failure, in candidate order
 */
export async function raceStaggered<Candidate, Result>(
  candidates: readonly Candidate[],
  attempt: (candidate: Candidate) => Promise<Result>,
  discard: (late: Result) => void,
): Promise<Result> {
  const attempts: Promise<Result>[] = [];
  for (const candidate of candidates) {
    attempts.push(attempt(candidate));
    const hasSucceeded = Promise.any(attempts).then(() => true, () => false);
    if (await Promise.race([hasSucceeded, sleep(STAGGER_DELAY_MS, false, { ref: false })])) break;
  }
  const winner = await Promise.any(attempts.map((one, index) => one.then(() => index)));
  for (const other of attempts.toSpliced(winner, 1)) other.then(discard, () => {/* One success is enough. */});
  return await attempts[winner]!;
}
