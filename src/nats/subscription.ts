/** Implements an ordered push consumer that delivers messages without gaps and then throws the error that ended it. */
import { AckPolicy, DeliverPolicy, type JetStreamManager } from "@nats-io/jetstream";
import { createInbox, type Msg, nanos, nuid, type Subscription as NatsSubscription } from "@nats-io/transport-node";
import type { StreamMessage, Subscription } from "../core/change_stream_interface.ts";
import { errorMessage, MarmotError, StreamGapError, SubscriptionLostError } from "../core/errors.ts";
import { askedAgain } from "./hedged_request.ts";
import type { NatsLink } from "./connection.ts";
import { refusalOrSame } from "./errors.ts";
import type { EndTurn } from "./catch_up_scheduler.ts";

const HEARTBEAT_MS = 1_000;
/**
 * Interval between activity checks. After MAX_IDLE_TICKS checks without activity, the consumer's server is presumed
 * dead.
 */
const SILENCE_TICK_MS = 1_000;
const SILENT_TICKS = 3;
/** The idle limit while the connection receives more than BUSY_BYTES_PER_TICK, which can delay heartbeats. */
const BUSY_SILENT_TICKS = 9;
const BUSY_BYTES = 64 * 1024;
/** The server deletes a consumer this long after its client disappears. */
const INACTIVE_THRESHOLD_MS = 10_000;
const NANO_DIGITS_BELOW_MS = 6;
const CONTROL_STATUS = 100;
const FLOW_CONTROL = "flowcontrol request";

/**
 * The fields at the end of a delivery's reply subject: $JS.ACK.[<domain>.<account>.]<stream>.<consumer>.<deliveries>.
 */
interface Delivery {
  readonly streamSequence: number;
  readonly consumerSequence: number;
  readonly time: number;
  /** The number of later messages in the stream. */
  readonly behind: number;
}

/** A queued message, or a flow control request that the server sent between messages. */
type Received = { readonly message: StreamMessage } | { readonly flowControl: Msg };

/** Returns an error if a message is missing from the stream. Rejects if that cannot be determined. */
export type GapCheck = (sequence: number, received: number) => Promise<StreamGapError | undefined>;

/**
 * Flow control bounds the memory of one subscription. The server sends at most 32 MiB beyond the last answered flow
 * control request, and a request is answered only after all earlier messages have been read. catch_up_scheduler.ts
 * bounds the total across shards.
 */
export class PushSubscription implements Subscription {
  readonly #queue: Received[] = [];
  /** Index of the first queue entry that has not been returned. It is nonzero only during a read. */
  #head = 0;
  /** The number of queue entries that are messages. */
  #messages = 0;
  /** The stream sequence of the next expected message. */
  #next: number;
  #consumerSequence = 0;
  #ended: Error | undefined;
  #checking = false;
  #wake: (() => void) | undefined;
  #silentTicks = 0;
  /** Idle ticks since the connection was last busy. */
  #quietTicks = 0;
  /** The connection's received byte count at the previous tick. */
  #seenBytes = 0;
  #received = 0;
  /** Bytes received but not yet read. */
  #held = 0;
  /** True if the most recently received message was the last one in the stream. */
  #caughtUp = false;
  #endTurn: EndTurn | undefined;
  readonly #watch: ReturnType<typeof setInterval>;
  /** The server delivers nothing until this subscription exists. */
  #inbox: NatsSubscription | undefined;
  readonly #offLink: () => void;
  readonly #offRefusal: () => void;
  readonly #consumer = `marmot_${nuid.next()}`;
  readonly #subject: string;

  private constructor(
    private readonly link: NatsLink,
    private readonly manager: JetStreamManager,
    private readonly stream: string,
    sequence: number,
    private readonly gapCheck: GapCheck,
  ) {
    this.#next = sequence;
    this.#subject = createInbox();
    // End on reconnect instead of on disconnect, so that the caller can resubscribe immediately.
    this.#offLink = link.onChange((connected) => {
      // Otherwise the server would resume delivery after the reconnect and delay other traffic by megabytes.
      if (!connected) this.#unlisten();
      if (connected || link.closed) this.#lose("the connection was lost");
    });
    this.#offRefusal = link.onRefusal((refusal) => {
      if (refusal instanceof MarmotError) this.#end(refusal);
      // A flow control response was denied, and the server would wait for it indefinitely.
      else if (refusal.subject.includes(this.#consumer)) this.#refuse(refusal);
    });
    this.#watch = setInterval(() => this.#tick(), SILENCE_TICK_MS);
  }

  /**
   * Creates the consumer.
   * @param releaseSlot releases the catch-up slot, if the shard holds it; called when it has caught up or is closed
   */
  static async open(
    link: NatsLink,
    manager: JetStreamManager,
    stream: string,
    sequence: number,
    gapCheck: GapCheck,
    endTurn: EndTurn | undefined,
  ): Promise<PushSubscription> {
    try {
      const subscription = await askedAgain(async () => {
        const opened = new PushSubscription(link, manager, stream, sequence, gapCheck);
        try {
          await opened.#createConsumer();
          return opened;
        } catch (error) {
          await opened.close();
          throw error;
        }
      }, (late) => void late.close());
      subscription.#endTurn = endTurn;
      return subscription;
    } catch (error) {
      endTurn?.();
      throw error;
    }
  }

  async take(maxBytes: number, signal: AbortSignal): Promise<StreamMessage[]> {
    signal.throwIfAborted();
    this.#listen();
    while (this.#messages === 0) {
      this.#answerFlowControl();
      this.#queue.length = 0;
      this.#head = 0;
      if (this.#ended !== undefined) throw this.#ended;
      await this.#arrival(signal);
    }
    const taken: StreamMessage[] = [];
    let bytes = 0;
    while (this.#messages > 0) {
      this.#answerFlowControl();
      const received = this.#queue[this.#head];
      if (received === undefined || !("message" in received)) break;
      bytes += received.message.data.length;
      if (taken.length > 0 && bytes > maxBytes) break;
      taken.push(received.message);
      this.#hold(-received.message.data.length);
      this.#head++;
      this.#messages--;
    }
    this.#answerFlowControl();
    this.#queue.splice(0, this.#head);
    this.#head = 0;
    if (this.#caughtUp && this.#messages === 0) this.#leaveTurn();
    return taken;
  }

  async close(): Promise<void> {
    const wasLive = this.#ended === undefined;
    this.#lose("it was closed");
    this.#queue.length = 0;
    this.#head = 0;
    this.#messages = 0;
    this.#hold(-this.#held);
    this.#leaveTurn();
    // Otherwise the server deletes the consumer after INACTIVE_THRESHOLD_MS.
    if (wasLive) await this.link.farewell(() => this.manager.consumers.delete(this.stream, this.#consumer));
  }

  async #createConsumer(): Promise<void> {
    const config = {
      name: this.#consumer,
      deliver_subject: this.#subject,
      deliver_policy: DeliverPolicy.StartSequence,
      opt_start_seq: this.#next,
      ack_policy: AckPolicy.None,
      max_deliver: 1,
      flow_control: true,
      idle_heartbeat: nanos(HEARTBEAT_MS),
      inactive_threshold: nanos(INACTIVE_THRESHOLD_MS),
      mem_storage: true,
      num_replicas: 1,
    };
    try {
      await this.link.request(() => this.manager.consumers.add(this.stream, config));
    } catch (error) {
      throw refusalOrSame(`read the stream ${this.stream}`, error);
    }
  }

  /**
   * Starts delivery. This is deferred until the first read, because on a slow link the first megabytes of messages
   * would delay the responses to other requests.
   */
  #listen(): void {
    if (this.#inbox !== undefined || this.#ended !== undefined) return;
    this.#heard();
    this.#inbox = this.link.connection.subscribe(this.#subject, {
      callback: (error, message) => error === null ? this.#receive(message) : this.#refuse(error),
    });
  }

  #unlisten(): void {
    if (this.#inbox?.isClosed() === false) this.#inbox.unsubscribe();
  }

  /** Resolves when something is received or the subscription ends. */
  #arrival(signal: AbortSignal): Promise<void> {
    return new Promise((resolve, reject) => {
      const abort = (): void => {
        this.#wake = undefined;
        reject(signal.reason);
      };
      signal.addEventListener("abort", abort, { once: true });
      this.#wake = () => {
        this.#wake = undefined;
        signal.removeEventListener("abort", abort);
        resolve();
      };
    });
  }

  /** Answers the flow control requests at the head of the queue, since all earlier messages have been read. */
  #answerFlowControl(): void {
    for (;;) {
      const received = this.#queue[this.#head];
      if (received === undefined || !("flowControl" in received)) return;
      this.#head++;
      if (this.#ended === undefined && this.link.connected) received.flowControl.respond();
    }
  }

  #receive(message: Msg): void {
    if (this.#ended !== undefined || this.#checking) return;
    this.#heard();
    const delivery = deliveryOf(message.reply);
    if (delivery === undefined) return this.#receiveStatus(message);
    if (delivery.consumerSequence !== this.#consumerSequence + 1) return this.#lose("a delivery was missed");
    if (delivery.streamSequence !== this.#next) return this.#check(delivery.streamSequence);
    this.#consumerSequence++;
    this.#next++;
    const { data } = message;
    // nats.js returns Buffers, whose slice and toString behave differently from those of Uint8Array.
    const bytes = new Uint8Array(data.buffer, data.byteOffset, data.byteLength);
    this.#queue.push({ message: { sequence: delivery.streamSequence, time: delivery.time, data: bytes } });
    this.#messages++;
    this.#received += bytes.length;
    this.#hold(bytes.length);
    this.#caughtUp = delivery.behind === 0;
    this.#wake?.();
    this.#share();
  }

  #hold(bytes: number): void {
    this.#held += bytes;
    if (this.#endTurn === undefined) this.link.turns.held += bytes;
  }

  /** Releases the catch-up slot. Call this only when no messages are buffered. */
  #leaveTurn(): void {
    this.#endTurn?.();
    this.#endTurn = undefined;
  }

  /** Ends the subscription if it exceeds its share of the connection. Buffered messages are still returned. */
  #share(): void {
    const { turns } = this.link;
    if (this.#endTurn === undefined) {
      if (turns.isTooMuch(this.#held)) this.#lose("the receive buffer is full");
    } else if (turns.isOver(this.#received)) this.#lose("yielding to another shard");
  }

  #receiveStatus(message: Msg): void {
    const status = message.headers;
    if (status?.code !== CONTROL_STATUS) {
      return this.#lose(`the server ended the subscription: ${status?.description ?? "no reason given"}`);
    }
    if (status.description.toLowerCase() === FLOW_CONTROL) {
      this.#queue.push({ flowControl: message });
      if (this.#messages === 0) this.#wake?.();
      return;
    }
    // A heartbeat contains the last sequences that were sent, which reveals the loss of the most recent messages.
    const delivered = Number(status.get("Nats-Last-Consumer") || "0");
    if (delivered !== this.#consumerSequence) return this.#lose("a delivery was missed");
    if (Number(status.get("Nats-Last-Stream") || "0") >= this.#next) return this.#check(this.#next);
    // If a flow control response was lost, the server stalls and reports the subject on which it expects one.
    const stalled = status.get("Nats-Consumer-Stalled");
    if (this.#queue.length > 0) return;
    if (stalled !== "") this.link.connection.publish(stalled);
    else this.#leaveTurn();
  }

  /** Determines whether a skipped message was deleted from the stream or only lost in delivery. */
  #check(received: number): void {
    this.#checking = true;
    this.gapCheck(this.#next, received).then(
      (gap) => gap === undefined ? this.#lose("a delivery was missed") : this.#end(gap),
      (error: unknown) => this.#lose(errorMessage(error)),
    );
  }

  /** Counts idle time in ticks, so that a blocked event loop does not end the subscription. */
  #tick(): void {
    const { inBytes } = this.link.connection.stats();
    const isBusy = inBytes - this.#seenBytes > BUSY_BYTES;
    this.#seenBytes = inBytes;
    if (!this.link.connected || this.#inbox === undefined) return this.#heard();
    this.#silentTicks++;
    this.#quietTicks = isBusy ? 0 : this.#quietTicks + 1;
    if (this.#quietTicks > SILENT_TICKS || this.#silentTicks > BUSY_SILENT_TICKS) {
      this.#lose("the consumer stopped sending heartbeats");
    }
  }

  #heard(): void {
    this.#silentTicks = this.#quietTicks = 0;
  }

  #lose(state: string): void {
    if (this.#ended !== undefined) return;
    this.#end(new SubscriptionLostError(`Cannot continue reading ${this.stream} at sequence ${this.#next}: ${state}`));
  }

  /** Ends the subscription with a permanent error if an operator must act, and with a retryable error otherwise. */
  #refuse(error: Error): void {
    const reason = refusalOrSame(`continue reading ${this.stream}`, error);
    if (reason instanceof Error && reason !== error) this.#end(reason);
    else this.#lose(error.message);
  }

  #end(reason: Error): void {
    if (this.#ended !== undefined) return;
    this.#ended = reason;
    clearInterval(this.#watch);
    this.#offLink();
    this.#offRefusal();
    this.#unlisten();
    this.#wake?.();
  }
}

/** Parses a delivery's reply subject. Returns undefined for a status message. */
function deliveryOf(reply: string | undefined): Delivery | undefined {
  if (reply === undefined || !reply.startsWith("$JS.ACK.")) return undefined;
  const tokens = reply.split(".");
  const at = tokens.length === 9 ? 5 : 7;
  const [streamSequence, consumerSequence, nanoseconds, behind] = tokens.slice(at);
  if (streamSequence === undefined || consumerSequence === undefined || nanoseconds === undefined) return undefined;
  return {
    streamSequence: Number(streamSequence),
    consumerSequence: Number(consumerSequence),
    // Truncate as text, because a number cannot represent nanoseconds since 1970 exactly.
    time: Number(nanoseconds.slice(0, -NANO_DIGITS_BELOW_MS)),
    behind: Number(behind),
  };
}
