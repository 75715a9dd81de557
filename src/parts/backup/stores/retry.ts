/** Retries store requests after transient server and network errors. */
import { errorMessage, EXIT, MarmotError } from "../../../core/errors.ts";
import { redactMessage } from "../../../core/redaction.ts";
import { retry } from "../../../core/retry.ts";
import { systemClock } from "../../../runtime/system_runtime.ts";

/** Delays before the second and later attempts. */
const RETRY_DELAYS_MS = [500, 2_000, 5_000];
/** Request Timeout and Too Many Requests. */
const RETRYABLE_CLIENT_STATUSES = [408, 429];
const SERVER_ERROR = 500;
/** How Deno, Bun and Node report a certificate from a CA that they do not trust. */
const UNKNOWN_AUTHORITY =
  /UnknownIssuer|self.signed certificate|unable to (verify the first|get (local )?issuer) cert/i;

/** Chunks and segments have about 4 MiB, which exceeds the default limit of some web servers. */
export const TOO_LARGE = {
  status: 413,
  advice: "Let the server and its proxy accept uploads of 16 MB, for example with nginx's client_max_body_size.",
} as const;

/** Describes a failed attempt and whether a retry may succeed. */
export interface RequestFailure {
  readonly reason: string;
  readonly retryable: boolean;
  /** A remedy to show to the user instead of the store's default advice. */
  readonly advice?: string;
}

/** The result of one attempt: a response (`answer`) or a failure. */
export type AttemptResult<T> = { readonly answer: T } | RequestFailure;

/**
 * Repeats `attempt` until it succeeds, fails permanently or has used all its retries.
 * @throws The error that `toError` creates from the last failure.
 */
export function retryRequest<T>(
  attempt: () => Promise<AttemptResult<T>>,
  toError: (failure: RequestFailure) => Error,
  signal: AbortSignal,
): Promise<T> {
  const retryableErrors = new Set<unknown>();
  const action = async () => {
    const outcome = await attempt();
    if ("answer" in outcome) return outcome.answer;
    const error = toError(outcome);
    if (outcome.retryable) retryableErrors.add(error);
    throw error;
  };
  return retry(
    action,
    (error, retries) => retryableErrors.has(error) ? RETRY_DELAYS_MS[retries] : undefined,
    systemClock,
    signal,
  );
}

export function isRetryableStatus(status: number): boolean {
  return status >= SERVER_ERROR || RETRYABLE_CLIENT_STATUSES.includes(status);
}

/**
 * Returns the error for a store's last failed attempt.
 * @param defaultAdvice the remedy for a permanent failure that has none of its own
 */
export function storeError(
  store: string,
  { reason, retryable, advice }: RequestFailure,
  defaultAdvice: string,
): MarmotError {
  if (!retryable) {
    return new MarmotError(`Cannot use the store ${store}: ${reason}. ${advice ?? defaultAdvice}`, EXIT.refused);
  }
  const remedy = UNKNOWN_AUTHORITY.test(reason)
    ? "If its certificate is from a private CA, set NODE_EXTRA_CA_CERTS to a readable PEM file of that CA."
    : "Try again later.";
  return new MarmotError(`Cannot reach the store ${store}: ${reason}. ${remedy}`, EXIT.failure);
}

/** Returns the message of the innermost cause, because fetch itself reports only "fetch failed". */
export function rootCauseMessage(error: unknown): string {
  let deepest = error;
  while (deepest instanceof Error && deepest.cause instanceof Error) deepest = deepest.cause;
  // An endpoint from a variable or a profile, or a proxy, may contain a password.
  return redactMessage(errorMessage(deepest));
}
