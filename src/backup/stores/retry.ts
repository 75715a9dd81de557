/** Retries store requests after transient server and network errors. */
import { errorMessage } from "../../core/errors.ts";
import { retry } from "../../core/retry.ts";

/** Delays before the second and later attempts. */
const PAUSES_MS = [500, 2_000, 5_000];
/** Timeout for one attempt. Objects are at most 4 MiB, so this suffices for a 0.5 Mbit/s link. */
export const TIMEOUT_MS = 90_000;

/** Describes a failed attempt and whether a retry may succeed. */
export interface Refusal {
  readonly reason: string;
  readonly mayPass: boolean;
  /** A remedy to show to the user instead of the store's default advice. */
  readonly advice?: string;
}

/** The result of one attempt: a response (`answer`) or a failure. */
export type Outcome<T> = { readonly answer: T } | Refusal;

/**
 * Repeats `attempt` until it succeeds, fails permanently or has used all its retries.
 * @throws The error that `toError` creates from the last failure.
 */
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

/** Returns the message of the innermost cause, because fetch itself reports only "fetch failed". */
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
