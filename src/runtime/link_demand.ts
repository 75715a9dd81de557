/** Tracks when any database of this process last needed the link. A device saves traffic while none does. */
import { pollUntil } from "../core/retry.ts";
import type { Clock } from "../core/runtime_interface.ts";

/** After failing for this long without a demand, connection attempts are this far apart. */
const BACKOFF_MS = 30_000;
const POLL_INTERVAL_MS = 500;

/** Local writes, commands and health checks record a demand, which makes a device test its link. */
export const linkDemand = { count: 0, record: (): number => ++linkDemand.count };

/** Delays the attempts of a caller that retries `connect`. */
export function withBackoff<A, T>(connect: (to: A, signal: AbortSignal) => Promise<T>, clock: Clock): typeof connect {
  let [quietAt, count] = [Infinity, linkDemand.count];
  const isNeeded = () => linkDemand.count !== count;
  return async (to, signal) => {
    if (clock.now() >= quietAt) await pollUntil(isNeeded, POLL_INTERVAL_MS, clock, signal, BACKOFF_MS);
    if (quietAt === Infinity || isNeeded()) [quietAt, count] = [clock.now() + BACKOFF_MS, linkDemand.count];
    const connected = await connect(to, signal);
    quietAt = Infinity;
    return connected;
  };
}
