/** Implements a shard's change stream on JetStream. */
import { createHash } from "node:crypto";
import { jetstream, type JetStreamClient, type JetStreamManager } from "@nats-io/jetstream";
import type {
  ChangeStream,
  MessageIdentity,
  MessageRange,
  StreamMessage,
  StreamState,
  Subscription,
} from "../core/change_stream_interface.ts";
import { StreamGapError } from "../core/errors.ts";
import { askedAgain } from "./hedged_request.ts";
import type { NatsLink } from "./connection.ts";
import { JETSTREAM, jetStreamCode, refusalOrSame } from "./errors.ts";
import { Headroom } from "./publish_backpressure.ts";
import { largestMessage } from "./stream_setup.ts";
import { readMessages } from "./fetch_messages.ts";
import { PushSubscription } from "./subscription.ts";
import type { EndTurn } from "./catch_up_scheduler.ts";

/** Timeout for a publish acknowledgement. A longer delay usually means that a leader election is in progress. */
const PUBLISH_TIMEOUT_MS = 5_000;
/** The part of max_payload reserved for headers: the message ID and the stream name. */
const HEADER_MARGIN_BYTES = 1_024;
const DIGEST_BYTES = 16;
/** Fraction of the stream's size limit that may be published but not yet read back. Other nodes read slightly later. */
const AHEAD_SHARE = 1 / 4;

export class JetStreamChangeStream implements ChangeStream {
  readonly #client: JetStreamClient;
  /** The largest message that the stream's limits allowed when its state was last read. */
  #largest = Infinity;
  readonly #headroom = new Headroom();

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
    private readonly prepare: () => Promise<unknown>,
  ) {
    this.#client = jetstream(link.connection);
    link.onChange((connected) => {
      if (!connected) this.#headroom.forgetWaiting();
    });
  }

  get maxPayload(): number {
    return Math.min(this.link.maxPayload, this.#largest) - HEADER_MARGIN_BYTES;
  }

  get connected(): boolean {
    return this.link.connected;
  }

  async state(): Promise<StreamState> {
    const { state, config } = await this.#refusable(
      `look up the stream ${this.name}`,
      () => askedAgain(() => this.manager.streams.info(this.name)),
    );
    this.#largest = largestMessage(config);
    this.#headroom.limit = config.max_bytes > 0 ? config.max_bytes * AHEAD_SHARE : Infinity;
    return {
      // A stream that has never had a message reports 0 as both its first and last sequence.
      firstSequence: state.messages === 0 ? state.last_seq + 1 : state.first_seq,
      lastSequence: state.last_seq,
      bytes: state.bytes,
      maxBytes: config.max_bytes > 0 ? config.max_bytes : -1,
    };
  }

  async publish(data: Uint8Array, id: string): Promise<number> {
    const options = { msgID: id, timeout: PUBLISH_TIMEOUT_MS, expect: { streamName: this.name } };
    const publish = () => this.#client.publish(this.subject, data, options).then((ack) => ack.seq);
    return await this.#refusable(
      `publish to the stream ${this.name}`,
      () => this.#headroom.publish(data.length, publish),
    );
  }

  async subscribe(sequence: number): Promise<Subscription> {
    const endTurn = await this.#turn(await this.#behind(sequence));
    const gapCheck = (wanted: number, received: number) => this.#gapAt(wanted, received);
    const opened = await PushSubscription.open(this.link, this.manager, this.name, sequence, gapCheck, endTurn);
    this.#headroom.readFrom(sequence - 1);
    return {
      take: async (maxBytes, signal) => {
        const messages = await opened.take(maxBytes, signal);
        this.#headroom.readTo(messages.at(-1)?.sequence ?? 0);
        return messages;
      },
      close: () => opened.close(),
    };
  }

  async read(range: MessageRange): Promise<StreamMessage[]> {
    const read = () => readMessages(this.link, this.manager, this.name, range);
    const messages = await this.#refusable(`read the stream ${this.name}`, read);
    if (messages.length > 0) return messages;
    const { firstSequence, lastSequence } = await this.state();
    if (firstSequence <= range.from && range.from <= lastSequence) return [];
    throw new StreamGapError(this.name, range.from, firstSequence, lastSequence);
  }

  async beginAt(sequence: number): Promise<void> {
    const purge = () => this.manager.streams.purge(this.name, { seq: sequence });
    await this.#refusable(`reset the stream ${this.name}`, purge);
  }

  /** Runs a request and converts permanent failures into errors that name the operation and a remedy. */
  async #refusable<T>(verb: string, operation: () => Promise<T>): Promise<T> {
    try {
      return await this.link.request(operation);
    } catch (error) {
      throw this.link.refused ?? refusalOrSame(verb, error);
    }
  }

  /** Waits for the catch-up slot. Returns undefined if the backlog is too small to need it. */
  async #turn(behind: number): Promise<EndTurn | undefined> {
    const { turns } = this.link;
    if (!turns.isDue(behind)) return undefined;
    const turn = turns.take();
    try {
      return await this.link.request(() => turn);
    } catch (error) {
      // The slot will still be granted, so release it when that happens.
      void turn.then((end) => end());
      throw error;
    }
  }

  async identity(sequence: number): Promise<MessageIdentity | undefined> {
    if (sequence < 1) return undefined;
    // Query the leader instead of using a direct get, because a lagging replica would report the message as missing.
    const stored = await this.link.request(() => this.#stored(sequence));
    if (stored === undefined) return undefined;
    const digest = createHash("sha256").update(stored.data).digest("hex").slice(0, 2 * DIGEST_BYTES);
    return { digest, time: millisecondsOf(stored.timestamp) };
  }

  /**
   * Estimates the number of bytes in the stream from `sequence` onward.
   * @throws StreamGapError if the sequence is out of range, because the server would silently start at the nearest one
   */
  async #behind(sequence: number): Promise<number> {
    const { firstSequence, lastSequence, bytes } = await this.#stateNow();
    if (sequence < firstSequence || sequence > lastSequence + 1) {
      throw new StreamGapError(this.name, sequence, firstSequence, lastSequence);
    }
    return bytes * (lastSequence - sequence + 1) / Math.max(1, lastSequence - firstSequence + 1);
  }

  /** Returns an error if message `wanted` is missing from the stream, or undefined if it exists. */
  async #gapAt(wanted: number, received: number): Promise<StreamGapError | undefined> {
    const { firstSequence, lastSequence } = await this.#stateNow();
    const inside = firstSequence <= wanted && wanted <= lastSequence;
    if (received >= wanted && inside && await this.link.request(() => this.#stored(wanted)) !== undefined) {
      return undefined;
    }
    return new StreamGapError(this.name, wanted, Math.max(firstSequence, received), lastSequence);
  }

  /** Returns the stream's state. A deleted stream is first recreated, empty. */
  async #stateNow(): Promise<StreamState> {
    try {
      return await this.state();
    } catch (error) {
      if (jetStreamCode(error) !== JETSTREAM.streamNotFound) throw error;
      await this.prepare();
      return await this.state();
    }
  }

  async #stored(sequence: number): Promise<{ data: Uint8Array; timestamp: string } | undefined> {
    try {
      return await askedAgain(() => this.manager.streams.getMessage(this.name, { seq: sequence })) ?? undefined;
    } catch (error) {
      if (jetStreamCode(error) === JETSTREAM.messageNotFound) return undefined;
      throw error;
    }
  }
}

/** Parses an RFC 3339 timestamp, truncating to milliseconds like delivery times. Runtimes differ in how they round. */
function millisecondsOf(timestamp: string): number {
  return Date.parse(timestamp.replace(/(\.\d{3})\d+/, "$1"));
}
