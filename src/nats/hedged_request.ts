/** Repeats unanswered JetStream requests, so that a failed broker does not delay them until they time out. */
import type { NatsConnection } from "@nats-io/transport-node";
import { setResponseTimeout } from "./response_timeout.ts";

/** A running broker responds within this time, not counting the time on the link. */
const HEDGE_INTERVAL_MS = 500;

/**
 * Repeats a request until one attempt settles, and returns that attempt's result or error. Requests can be routed to a
 * dead broker for minutes, and a new leader does not know the requests that its predecessor received.
 * @param discard receives the results of attempts that succeed later
 */
export async function hedgedRequest<T>(
  connection: Pick<NatsConnection, "flush">,
  request: () => Promise<T>,
  discard: (late: T) => void = () => {},
): Promise<T> {
  const first = Promise.withResolvers<T>();
  let isSettled = false;
  let cancelRepeat = () => {};
  const attempt = () => {
    cancelRepeat = setResponseTimeout(connection, HEDGE_INTERVAL_MS, attempt);
    request().then((response) => {
      if (isSettled) return discard(response);
      isSettled = true;
      first.resolve(response);
    }, (error) => {
      isSettled = true;
      first.reject(error);
    });
  };
  attempt();
  try {
    return await first.promise;
  } finally {
    cancelRepeat();
  }
}
