/** Retry and polling loops. Each takes a clock, so tests and the simulation control its timing. */
import { BrokerUnreachableError } from "./errors.ts";
import type { Clock } from "./runtime_interface.ts";

const BROKER_RETRY_MS = 1_000;

/**
 * Returns the delay in milliseconds before the next attempt, or undefined to rethrow the error.
 * @param attempt the number of the failed attempt, starting at 0
 */
export type RetryPolicy = (error: unknown, attempt: number) => number | undefined;

/** Calls `action` until it succeeds or the policy gives up. Aborting the signal interrupts the delay. */
export async function retry<T>(
  action: () => T | Promise<T>,
  policy: RetryPolicy,
  clock: Pick<Clock, "sleep">,
  signal: AbortSignal = new AbortController().signal,
): Promise<T> {
  for (let attempt = 0;; attempt++) {
    try {
      return await action();
    } catch (error) {
      const delayMs = policy(error, attempt);
      if (delayMs === undefined) throw error;
      await clock.sleep(delayMs, signal);
    }
  }
}

/** Retries `request` while the broker is unreachable. After `timeoutMs`, rethrows the last error. */
export function retryBroker<T>(
  request: () => Promise<T>,
  clock: Clock,
  signal: AbortSignal,
  timeoutMs: number = Infinity,
): Promise<T> {
  const deadline = clock.now() + timeoutMs;
  const policy: RetryPolicy = (error) =>
    error instanceof BrokerUnreachableError && clock.now() < deadline ? BROKER_RETRY_MS : undefined;
  return retry(request, policy, clock, signal);
}

/**
 * Checks `condition` immediately, and then after every interval. Aborting the signal interrupts the wait.
 * @returns true once the condition holds, or false if a check fails after `timeoutMs`
 */
export async function pollUntil(
  condition: () => boolean | Promise<boolean>,
  intervalMs: number,
  clock: Clock,
  signal: AbortSignal,
  timeoutMs: number = Infinity,
): Promise<boolean> {
  const deadline = clock.now() + timeoutMs;
  while (!await condition()) {
    if (clock.now() >= deadline) return false;
    await clock.sleep(intervalMs, signal);
  }
  return true;
}
