/** Keeps a stream's age limit in its metadata, where only the nodes act on it. See node/stream_expiry.ts. */
import type { StreamConfig } from "@nats-io/jetstream";
import { nanos } from "@nats-io/transport-node";

export const MAX_AGE_KEY = "marmot.max_age_ms";

/** Returns 0 if there is no limit. Versions up to 0.11 set `max_age`, which takes precedence while it remains. */
export function readMaxAgeMs({ max_age, metadata }: StreamConfig): number {
  return max_age > 0 ? max_age / 1e6 : Number(metadata?.[MAX_AGE_KEY] ?? 0);
}

/** Returns the update that changes the limit, but not who enforces it. */
export function buildAgeUpdate(config: StreamConfig, maxAgeMs: number): Partial<StreamConfig> {
  const metadata = { ...config.metadata, [MAX_AGE_KEY]: String(maxAgeMs) };
  if (config.max_age === 0 && !config.deny_purge) return { metadata };
  // JetStream rejects a duplicate window longer than max_age. Marmot does not depend on the window.
  const window = Math.min(config.duplicate_window, nanos(maxAgeMs) || Infinity);
  return { metadata, max_age: nanos(maxAgeMs), duplicate_window: window };
}
