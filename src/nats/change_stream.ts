/** Implements a shard's change stream on JetStream. */
import { setTimeout as sleep } from "node:timers/promises";
import { jetstream, type JetStreamClient, type JetStreamManager, type StreamInfo } from "@nats-io/jetstream";
import { millis } from "@nats-io/transport-node";
import type {
  ChangeStream,
  MessageIdentity,
  MessageRange,
  StreamMessage,
  StreamReplica,
  StreamState,
  Subscription,
} from "../core/change_stream_interface.ts";
import { PublishRejectedError, StreamGapError } from "../core/errors.ts";
import { sha256Hex } from "../core/sha256.ts";
import { buildAgeUpdate, readMaxAgeMs } from "./age_retention.ts";
import { hedgedRequest } from "./hedged_request.ts";
import type { NatsLink } from "./connection.ts";
import { explainGuardedPublish, JETSTREAM, jetStreamCode, wrapStreamError } from "./errors.ts";
import { PublishBackpressure } from "./publish_backpressure.ts";
import { PublishPacer } from "./publish_pacer.ts";
import { isPaused } from "./stream_pause.ts";
import { computeMaxMessageBytes } from "./stream_setup.ts";
import { LocalSubscription } from "./local_subscription.ts";
import { readMessages } from "./fetch_messages.ts";
import { type HeartbeatPatience, PushSubscription } from "./subscription.ts";
import { countIncompleteBytes } from "./transport.ts";
import type { ReleaseSlot } from "./catch_up_scheduler.ts";
import { getMemoryLimit, hasLittleMemory } from "../runtime/memory_limit.ts";

/** Timeout for a publish acknowledgement. A longer delay usually means that a leader election is in progress. */
const PUBLISH_TIMEOUT_MS = 5_000;
/** The part of max_payload reserved for headers: the message ID and the stream name. */
const HEADER_MARGIN_BYTES = 1_024;
const DIGEST_BYTES = 16;
/** Fraction of the stream's size limit that may be published but not yet read back. Other nodes read slightly later. */
const MAX_UNREAD_FRACTION = 1 / 4;
/** Replicas send a heartbeat every second. nats-server takes minutes to call a crashed one offline. */
export const MAX_REPLICA_SILENCE_MS = 5_000;
/** nats-server calls a replica current only if it has no lag at all, which is rare while writes continue. */
const MAX_REPLICA_LAG = 1_000;
/** Paces a large transfer on a machine with little memory. A broker holds several copies of each message in flight. */
const SMALL_WINDOW_BYTES = 1024 * 1024;
/** All streams of a process share their brokers' memory. */
const pacer = new PublishPacer();

export class JetStreamChangeStream implements ChangeStream {
  readonly #client: JetStreamClient;
  /** The largest message that the stream's limits allowed when its state was last read. */
  #maxMessageBytes = Infinity;
  readonly #backpressure = new PublishBackpressure();
  readonly #patience: HeartbeatPatience = { factor: 1 };

  /**
   * @param name the name of an existing stream
   * @param subject the stream's only subject
   * @param recreate recreates the registry and streams if they have been deleted
   */
  constructor(
    private readonly link: NatsLink,
    private readonly manager: JetStreamManager,
    readonly name: string,
    private readonly subject: string,
    private readonly recreate: () => Promise<unknown>,
  ) {
    this.#client = jetstream(link.connection);
    link.onChange((connected) => {
      if (!connected) this.#backpressure.clearQueue();
    });
  }

  get maxPayload(): number {
    return Math.min(this.link.maxPayload, this.#maxMessageBytes) - HEADER_MARGIN_BYTES;
  }

  get maxInFlightBytes(): number | undefined {
    return hasLittleMemory() ? SMALL_WINDOW_BYTES : undefined;
  }

  get connected(): boolean {
    return this.link.connected;
  }

  get incompleteBytes(): number {
    return countIncompleteBytes(this.link.connection);
  }

  async state(): Promise<StreamState> {
    const info = await this.#fetchInfo();
    const { state, config, ts } = info;
    const replicas = this.#listReplicas(info);
    const present = replicas.filter(({ state }) => state !== "away");
    const hasMajority = present.some(({ isLeader }) => isLeader) && 2 * present.length > replicas.length;
    this.#patience.end = state.last_seq;
    this.#maxMessageBytes = computeMaxMessageBytes(config);
    this.#backpressure.limitBytes = config.max_bytes > 0 ? config.max_bytes * MAX_UNREAD_FRACTION : Infinity;
    return {
      // A stream that has never had a message reports 0 as both its first and last sequence.
      firstSequence: state.messages === 0 ? state.last_seq + 1 : state.first_seq,
      lastSequence: state.last_seq,
      bytes: state.bytes,
      maxBytes: config.max_bytes > 0 ? config.max_bytes : -1,
      maxAgeMs: readMaxAgeMs(config) || Infinity,
      time: ts === undefined ? undefined : Date.parse(ts),
      ...!hasMajority && { lacksMajority: true },
    };
  }

  async replicas(): Promise<readonly StreamReplica[]> {
    return this.#listReplicas(await this.#fetchInfo());
  }

  #listReplicas({ cluster, config }: StreamInfo): readonly StreamReplica[] {
    const { leader, replicas = [] } = cluster ?? {};
    if (config.num_replicas <= 1) {
      return [{ server: leader || (this.link.connection.info?.server_name ?? ""), state: "current", isLeader: true }];
    }
    const followers = replicas.map(({ name, current, offline, active, lag = 0 }): StreamReplica => {
      // `active` is 0 for a replica that the leader has never heard from.
      const isAway = offline || millis(active) > MAX_REPLICA_SILENCE_MS || (!current && !active);
      return { server: name, state: isAway ? "away" : lag > MAX_REPLICA_LAG ? "behind" : "current", isLeader: false };
    });
    return leader ? [{ server: leader, state: "current", isLeader: true }, ...followers] : followers;
  }

  async publish(data: Uint8Array, id: string): Promise<number> {
    const options = { msgID: id, timeout: PUBLISH_TIMEOUT_MS, expect: { streamName: this.name } };
    const send = () => this.#client.publish(this.subject, data, options).then((ack) => ack.seq);
    const publish = () => this.link.leaderChanges.request(this.name, "idempotent", send);
    const sequence = await this.#request(
      `publish to the stream ${this.name}`,
      () => this.#backpressure.publish(data.length, publish),
    ).catch((error) => this.#rejectPublish(error));
    this.link.home?.recordPublish(this.link.connection);
    this.#patience.end = sequence;
    const delayMs = hasLittleMemory() ? pacer.record(data.length, getMemoryLimit(), performance.now()) : 0;
    if (delayMs > 0) await sleep(delayMs);
    return sequence;
  }

  async #rejectPublish(error: unknown): Promise<never> {
    const { home, connection } = this.link;
    if (home === undefined) throw error;
    const explained = explainGuardedPublish(error);
    const isEpochUnknown = explained instanceof PublishRejectedError && explained.obstacle === "epoch";
    // As after any lost connection, the publisher then tries to resume.
    throw isEpochUnknown && await home.tryReturn(connection) ? error : explained;
  }

  async subscribe(sequence: number): Promise<Subscription> {
    const releaseSlot = await this.#acquireCatchUpSlot(await this.#estimateBacklog(sequence));
    const gapCheck = (wanted: number, received: number) => this.#findGap(wanted, received);
    const source = { link: this.link, manager: this.manager, stream: this.name, gapCheck, patience: this.#patience };
    const opened = new LocalSubscription(source, await PushSubscription.open(source, sequence, releaseSlot), sequence);
    this.#backpressure.startReadingAfter(sequence - 1);
    return {
      take: async (maxBytes, signal) => {
        const messages = await opened.take(maxBytes, signal);
        this.#backpressure.markReadUpTo(messages.at(-1)?.sequence ?? 0);
        return messages;
      },
      close: () => opened.close(),
    };
  }

  async read(range: MessageRange): Promise<StreamMessage[]> {
    const messages = await readMessages(this.link, this.manager, this.name, range).catch((error) => {
      throw this.#explain(`read the stream ${this.name}`, error);
    });
    if (messages.length > 0) return messages;
    const { firstSequence, lastSequence } = await this.state();
    if (firstSequence <= range.from && range.from <= lastSequence) return [];
    throw new StreamGapError(this.name, range.from, firstSequence, lastSequence);
  }

  async beginAt(sequence: number): Promise<void> {
    const purge = () => this.manager.streams.purge(this.name, { seq: sequence });
    await this.#request(`reset the stream ${this.name}`, purge);
  }

  async disableBrokerExpiry(): Promise<number> {
    const { config } = await this.#fetchInfo();
    if (config.deny_purge) return Infinity;
    const maxAgeMs = readMaxAgeMs(config);
    if (config.max_age > 0 && !isPaused(config)) {
      const update = () => this.manager.streams.update(this.name, { ...buildAgeUpdate(config, maxAgeMs), max_age: 0 });
      // After a crash, a cluster replays a stream's creation, with the old limit. Creating it again replaces that record.
      const persist = (updated: StreamInfo) => this.manager.streams.add(updated.config);
      await this.#request(`update the stream ${this.name}`, () => update().then(persist));
    }
    return maxAgeMs || Infinity;
  }

  #fetchInfo(): Promise<StreamInfo> {
    return this.#request(
      `look up the stream ${this.name}`,
      () => this.#askLeader(() => this.manager.streams.info(this.name)),
    );
  }

  #askLeader<T>(read: () => Promise<T>): Promise<T> {
    return this.link.leaderChanges.request(this.name, "idempotent", () => hedgedRequest(this.link.connection, read));
  }

  async #request<T>(action: string, operation: () => Promise<T>): Promise<T> {
    try {
      return await this.link.request(operation);
    } catch (error) {
      throw this.#explain(action, error);
    }
  }

  #explain(action: string, error: unknown): Error {
    return this.link.rejection ?? wrapStreamError(action, error);
  }

  /** Waits for the catch-up slot. Returns undefined if the backlog is too small to need it. */
  async #acquireCatchUpSlot(backlogBytes: number): Promise<ReleaseSlot | undefined> {
    const { catchUpScheduler } = this.link;
    if (!catchUpScheduler.needsSlot(backlogBytes)) return undefined;
    const slot = catchUpScheduler.acquireSlot();
    try {
      return await this.link.request(() => slot);
    } catch (error) {
      // The slot will still be granted, so release it when that happens.
      void slot.then((release) => release());
      throw error;
    }
  }

  async identity(sequence: number): Promise<MessageIdentity | undefined> {
    if (sequence < 1) return undefined;
    // Query the leader instead of using a direct get, because a lagging replica would report the message as missing.
    const stored = await this.#readMessage(sequence);
    if (stored === undefined) return undefined;
    const digest = sha256Hex(stored.data).slice(0, 2 * DIGEST_BYTES);
    return { digest, time: parseTimestamp(stored.timestamp) };
  }

  async fetch(sequence: number): Promise<Uint8Array | undefined> {
    return (await this.#readMessage(sequence))?.data;
  }

  async storedAt(sequence: number): Promise<number | undefined> {
    const range = { from: sequence, to: sequence, maxBytes: 1 };
    try {
      return (await readMessages(this.link, this.manager, this.name, range, true))[0]?.time;
    } catch (error) {
      // The server refused a consumer, for example because of the account's limit.
      if (jetStreamCode(error) !== undefined) return undefined;
      throw this.#explain(`read the stream ${this.name}`, error);
    }
  }

  /**
   * Estimates the number of bytes in the stream from `sequence` onward.
   * @throws StreamGapError if the sequence is out of range, because the server would silently start at the nearest one
   */
  async #estimateBacklog(sequence: number): Promise<number> {
    const { firstSequence, lastSequence, bytes } = await this.#readStateOrRecreate();
    if (sequence < firstSequence || sequence > lastSequence + 1) {
      throw new StreamGapError(this.name, sequence, firstSequence, lastSequence);
    }
    return bytes * (lastSequence - sequence + 1) / Math.max(1, lastSequence - firstSequence + 1);
  }

  /** Returns an error if message `wanted` is missing from the stream, or undefined if it exists. */
  async #findGap(wanted: number, received: number): Promise<StreamGapError | undefined> {
    const { firstSequence, lastSequence } = await this.#readStateOrRecreate();
    const inside = firstSequence <= wanted && wanted <= lastSequence;
    if (received >= wanted && inside && await this.#readMessage(wanted) !== undefined) {
      return undefined;
    }
    return new StreamGapError(this.name, wanted, Math.max(firstSequence, received), lastSequence);
  }

  /** Returns the stream's state. A deleted stream is first recreated, empty. */
  async #readStateOrRecreate(): Promise<StreamState> {
    try {
      return await this.state();
    } catch (error) {
      if (jetStreamCode((error as Error).cause) !== JETSTREAM.streamNotFound) throw error;
      await this.recreate();
      return await this.state();
    }
  }

  async #readMessage(sequence: number): Promise<{ data: Uint8Array; timestamp: string } | undefined> {
    try {
      const get = () => this.manager.streams.getMessage(this.name, { seq: sequence });
      return await this.link.request(() => this.#askLeader(get)) ?? undefined;
    } catch (error) {
      if (jetStreamCode(error) === JETSTREAM.messageNotFound) return undefined;
      throw this.#explain(`read the stream ${this.name}`, error);
    }
  }
}

/** Parses an RFC 3339 timestamp, truncating to milliseconds like delivery times. Runtimes differ in how they round. */
export function parseTimestamp(timestamp: string): number {
  return Date.parse(timestamp.replace(/(\.\d{3})\d+/, "$1"));
}
