/** Ends a hold whose node has stopped responding, and so can neither renew it nor report its loss. */
import { sleepUnlessAborted, untilAborted } from "../core/async.ts";
import type { Clock } from "../core/runtime_interface.ts";
import { OutcomeUnknownError } from "../core/write_lease_interface.ts";

const CHECK_INTERVAL_MS = 500;
/**
 * How long a reply counts if it states no time. Another node takes over 12 seconds after a node hangs at the earliest,
 * and stopping the command can take 2 seconds.
 */
const DEFAULT_VALIDITY_MS = 10_000;

/**
 * Aborts `lost` when the hold has expired, and returns then or once `released` is aborted. The remaining time counts
 * from the question, so a late reply extends nothing and the two processes need no common clock.
 * @param askRemainingMs asks the node how long the hold lasts without a renewal. It must not reject.
 */
export async function enforceDeadline(
  askRemainingMs: () => Promise<number | undefined>,
  lost: AbortController,
  released: AbortSignal,
  clock: Clock,
): Promise<void> {
  const ended = AbortSignal.any([lost.signal, released]);
  const expire = () => lost.abort(new OutcomeUnknownError("aborted", "the node has not renewed the lock in time"));
  let timer = setTimeout(expire, DEFAULT_VALIDITY_MS);
  try {
    do {
      const askedAt = clock.now();
      const remainingMs = await untilAborted(askRemainingMs(), ended) ?? DEFAULT_VALIDITY_MS;
      clearTimeout(timer);
      timer = setTimeout(expire, Math.max(0, askedAt + remainingMs - clock.now()));
    } while (await sleepUnlessAborted(clock, CHECK_INTERVAL_MS, ended));
  } catch (error) {
    if (!ended.aborted) throw error;
  } finally {
    clearTimeout(timer);
  }
}
