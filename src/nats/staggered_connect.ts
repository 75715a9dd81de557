/** Of several addresses some lead nowhere from here, and each of those takes seconds to find that out. */
import { setTimeout as sleep } from "node:timers/promises";

/** The next one is tried once those before have failed, or after this time, ms */
const HEAD_START_MS = 250;

/**
 * Tries them in order, without waiting for the one before.
 * @param discard gets what works later than the first
 * @throws AggregateError with all reasons, in the order of the candidates
 */
export async function firstThatWorks<Candidate, Result>(
  candidates: readonly Candidate[],
  attempt: (candidate: Candidate) => Promise<Result>,
  discard: (late: Result) => void,
): Promise<Result> {
  const first = Promise.withResolvers<Result>();
  const failures = new Array<unknown>(candidates.length);
  const attempts: Promise<void>[] = [];
  let isFound = false;
  const found = (result: Result) => {
    if (isFound) return discard(result);
    isFound = true;
    first.resolve(result);
  };
  for (const [place, candidate] of candidates.entries()) {
    attempts.push(attempt(candidate).then(found, (error) => void (failures[place] = error)));
    await Promise.race([first.promise, Promise.all(attempts), sleep(HEAD_START_MS, undefined, { ref: false })]);
    if (isFound) break;
  }
  void Promise.all(attempts).then(() => first.reject(new AggregateError(failures)));
  return await first.promise;
}
