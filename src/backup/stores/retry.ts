/** Tries again what a server refuses or a network loses for a moment. */
import { errorMessage } from "../../core/errors.ts";
import { retry } from "../../core/retry.ts";

/** Pauses before the attempts after the first, ms */
const PAUSES_MS = [500, 2_000, 5_000];
/** An object has 4 MiB at most: a link of 0.5 Mbit/s is fast enough, ms */
export const TIMEOUT_MS = 90_000;

/** Why something failed, and whether trying again may help. */
export interface Refusal {
  readonly reason: string;
  readonly mayPass: boolean;
  /** what the user can do about it; left out for what is said of most */
  readonly advice?: string;
}

export type Outcome<T> = { readonly answer: T } | Refusal;

/** @throws what `failure` makes of the last refusal */
export function persistently<T>(
  attempt: () => Promise<Outcome<T>>,
  failure: (refusal: Refusal) => Error,
  signal: AbortSignal,
): Promise<T> {
  const retryable = new Set<unknown>();
  const action = async () => {
    const outcome = await attempt();
    if ("answer" in outcome) return outcome.answer;
    const error = failure(outcome);
    if (outcome.mayPass) retryable.add(error);
    throw error;
  };
  return retry(
    action,
    (error, tried) => retryable.has(error) ? PAUSES_MS[tried] : undefined,
    { sleep: paused },
    signal,
  );
}

/** fetch says "fetch failed", and the rest in causes. */
export function reasonOf(error: unknown): string {
  let deepest = error;
  while (deepest instanceof Error && deepest.cause instanceof Error) deepest = deepest.cause;
  return errorMessage(deepest);
}

function paused(ms: number, signal: AbortSignal): Promise<void> {
  const { promise, resolve, reject } = Promise.withResolvers<void>();
  const timer = setTimeout(resolve, ms);
  const abort = () => reject(signal.reason);
  signal.addEventListener("abort", abort, { once: true });
  return promise.finally(() => {
    clearTimeout(timer);
    signal.removeEventListener("abort", abort);
  });
}
