/**
 * Moves a subscription to a consumer on the node's own broker. nats-server places a consumer on a random replica, and a
 * distant one adds half a round trip to every message.
 */
import { sleepUnlessAborted } from "../core/async.ts";
import type { StreamMessage, Subscription } from "../core/change_stream_interface.ts";
import { errorMessage } from "../core/errors.ts";
import { systemClock } from "../runtime/system_runtime.ts";
import { JETSTREAM, jetStreamCode } from "./errors.ts";
import { PushSubscription, type SubscriptionSource } from "./subscription.ts";

/** Attempts run in the background, so that they delay neither a start nor a failover. */
const ATTEMPT_INTERVAL_MS = 500;
/** Each attempt succeeds with a probability of one in three, or one in five with five replicas. */
const MAX_ATTEMPTS = 60;
/** A broker counts as local if it answers a ping within this time. */
const MAX_LOCAL_ROUND_TRIP_MS = 20;
/** A replica that lags further is catching up, and would delay delivery. */
const MAX_LAG_MESSAGES = 100;

export class LocalSubscription implements Subscription {
  readonly #closed = new AbortController();
  /** True once a ping was fast enough. Others may be slow only because the machine is busy. */
  #isBrokerLocal = false;

  /** @param nextSequence the sequence at which `current` was opened */
  constructor(
    private readonly source: SubscriptionSource,
    private current: PushSubscription,
    private nextSequence: number,
  ) {
    if (source.link.connection.info?.cluster !== undefined) void this.#relocate();
  }

  async take(maxBytes: number, signal: AbortSignal): Promise<StreamMessage[]> {
    for (;;) {
      const { current } = this;
      const received = await current.take(maxBytes, signal).catch((error) => {
        if (current === this.current) throw error;
        return [];
      });
      // A replacement repeats the messages that were read while it was being created.
      const messages = received.filter(({ sequence }) => sequence >= this.nextSequence);
      this.nextSequence += messages.length;
      if (messages.length > 0) return messages;
    }
  }

  async close(): Promise<void> {
    this.#closed.abort();
    await this.current.close();
  }

  async #relocate(): Promise<void> {
    const { link, stream } = this.source;
    const server = link.connection.info!.server_name;
    for (let attempts = 0, isDone = this.current.server === server; attempts < MAX_ATTEMPTS && !isDone;) {
      if (!await sleepUnlessAborted(systemClock, ATTEMPT_INTERVAL_MS, this.#closed.signal)) return;
      // A backlog would have to be sent again.
      if (this.current.hasBacklog) continue;
      attempts++;
      try {
        isDone = await this.#tryReplace(server);
      } catch (error) {
        link.log.debug("cannot move the consumer to the local broker", { stream, error: errorMessage(error) });
        // The server refused, for example because of the account's consumer limit.
        isDone = jetStreamCode(error) !== undefined && jetStreamCode(error) !== JETSTREAM.unavailable;
      }
    }
  }

  /** Returns false if another attempt may succeed. */
  async #tryReplace(server: string): Promise<boolean> {
    const { link, manager, stream } = this.source;
    this.#isBrokerLocal ||= await link.request(() => link.connection.rtt()) <= MAX_LOCAL_ROUND_TRIP_MS;
    if (!this.#isBrokerLocal) return false;
    const { leader, replicas = [] } = (await link.request(() => manager.streams.info(stream))).cluster ?? {};
    const replica = leader === server ? { lag: 0 } : replicas.find(({ name }) => name === server);
    if (replica === undefined) return true;
    if ((replica.lag ?? 0) > MAX_LAG_MESSAGES) return false;
    const candidate = await PushSubscription.open(this.source, this.nextSequence, undefined);
    const isLocal = candidate.server === server && !this.#closed.signal.aborted;
    const discarded = isLocal ? this.current : candidate;
    if (isLocal) this.current = candidate;
    await discarded.close();
    return isLocal;
  }
}
