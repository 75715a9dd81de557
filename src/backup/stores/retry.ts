/** Tries again what a server refuses or a network loses for a moment. */
import { errorMessage } from "../../core/errors.ts";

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
export async function persistently<T>(
  attempt: () => Promise<Outcome<T>>,
  failure: (refusal: Refusal) => Error,
  signal: AbortSignal,
): Promise<T> {
  for (let tried = 0;; tried++) {
    const outcome = await attempt();
    if ("answer" in outcome) return outcome.answer;
    const pause = PAUSES_MS[tried];
    if (!outcome.mayPass || pause === undefined) throw failure(outcome);
    await paused(pause, signal);
  }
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
