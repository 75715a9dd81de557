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
  const first = Promise.withResolvers<Result>();
  const failures = new Array<unknown>(candidates.length);
  const attempts: Promise<void>[] = [];
  let isFound = false;
  const onSuccess = (result: Result) => {
    if (isFound) return discard(result);
    isFound = true;
    first.resolve(result);
  };
  for (const [index, candidate] of candidates.entries()) {
    attempts.push(attempt(candidate).then(onSuccess, (error) => void (failures[index] = error)));
    await Promise.race([first.promise, Promise.all(attempts), sleep(STAGGER_DELAY_MS, undefined, { ref: false })]);
    if (isFound) break;
  }
  void Promise.all(attempts).then(() => first.reject(new AggregateError(failures)));
  return await first.promise;
}
