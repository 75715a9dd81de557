/** Subscribe: receives a shard's messages in order, judges them by the acceptance rule, and holds them for apply. */
import { createHash } from "node:crypto";
import { Acceptance, type Delivery, type Seen } from "../../wire/acceptance.ts";
import { decodeMessage } from "../../wire/message_codec.ts";
import type { ChangeStream, Subscription } from "../../core/change_stream_interface.ts";
import {
  BrokerUnreachableError,
  MarmotError,
  MessageFormatError,
  StreamGapError,
  SubscriptionLostError,
} from "../../core/errors.ts";
import type { Cause, Problems } from "../../core/problems.ts";
import type { Clock, Log } from "../../core/runtime_interface.ts";
import type { Cursor } from "../../sqlite/metadata/cursors.ts";
import { untilAborted } from "../../core/async.ts";

/** Bytes of messages held for apply, and taken at once */
const QUEUE_BYTES = 4 * 1024 * 1024;
const TAKE_BYTES = 1024 * 1024;
/** Pause before the next try, ms: after a passing failure, and after one that somebody must mend */
const RETRY_MS = 250;
const STOPPED_RETRY_MS = 10_000;
/** Failures in a row, with the broker there, after which they are a problem */
const FAILURES_SAID = 20;

const WAITS = "The application goes on writing, and its changes wait.";

export interface SubscriberOptions {
  readonly stream: ChangeStream;
  readonly clock: Clock;
  readonly log: Log;
  readonly problems: Problems;
  /** messages arrived */
  readonly wake: () => void;
  /**
   * Messages that come next are gone from the front of the stream, or (`hasLostEnd`) some that came before from its end: called
   * again at each try. Returns why nobody helps yet, as far as it is known
   */
  readonly leftBehind?: (reason: string, hasLostEnd: boolean) => string | undefined;
  /** subscribed again: the stream may have lost its tail in between, also what it had acknowledged */
  readonly again: () => void;
  /** the file may have rows of messages up to this one, which it has not passed yet: of a clone, where its source stood */
  readonly ahead?: Cursor | undefined;
}

export class Subscriber {
  /** messages that apply has not passed yet */
  readonly queue: Delivery[] = [];
  private queueBytes = 0;
  private acceptance: Acceptance;
  /** the last message received */
  private at: Cursor;
  private room = Promise.withResolvers<void>();
  /** somebody must mend something before the shard goes on; it is tried again from time to time */
  readonly stopped: Cause;
  private subscribed = false;
  private failures = 0;
  /** nothing is received, and that does not pass at once */
  readonly failing: Cause;
  /** the next message is of another version, or damaged: a subscription alone is no sign that it goes on */
  private unreadable = false;
  /** the stream has what was applied, and is followed: nothing may be published to one that has lost it */
  isReceiving = false;

  constructor(private readonly options: SubscriberOptions, cursor: Cursor, seen: ReadonlyMap<string, Seen>) {
    this.acceptance = new Acceptance(seen);
    this.at = cursor;
    const shard = { subject: "shard", name: options.stream.name } as const;
    this.stopped = options.problems.cause({ ...shard, says: "shard stopped" });
    this.failing = options.problems.cause({ ...shard, says: "subscription lost", level: "warn" });
  }

  /** The last sequence received. */
  get received(): number {
    return this.at.sequence;
  }

  /** Apply has passed the first `count` messages of the queue. */
  passed(count: number): void {
    for (const { data } of this.queue.splice(0, count)) this.queueBytes -= data.length;
    this.room.resolve();
    this.room = Promise.withResolvers();
  }

  /** Receives until aborted. Never rejects for what the stream does. */
  async run(signal: AbortSignal): Promise<void> {
    while (!signal.aborted) {
      try {
        await this.receive(signal);
      } catch (error) {
        if (signal.aborted) return;
        await this.pause(error, signal);
      }
    }
  }

  private async receive(signal: AbortSignal): Promise<void> {
    const subscription = await this.options.stream.subscribe(this.at.sequence + 1);
    try {
      // only now: a stream may lose its tail in between, and a subscription does not live through that
      await this.compareIdentity(this.at);
      const { ahead } = this.options;
      if (ahead !== undefined && ahead.sequence > this.at.sequence) await this.compareIdentity(ahead);
      if (!this.unreadable) this.stopped.over();
      this.failures = 0;
      this.failing.over();
      if (this.subscribed) this.options.again();
      this.subscribed = this.isReceiving = true;
      this.options.wake();
      while (!signal.aborted) {
        await this.takeSome(subscription, signal);
        while (this.queueBytes > QUEUE_BYTES && !signal.aborted) await untilAborted(this.room.promise, signal);
      }
    } finally {
      this.isReceiving = false;
      await subscription.close();
    }
  }

  private async takeSome(subscription: Subscription, signal: AbortSignal): Promise<void> {
    const messages = await subscription.take(TAKE_BYTES, signal);
    for (const { sequence, time, data } of messages) {
      if (sequence !== this.at.sequence + 1) {
        throw new StreamGapError(this.options.stream.name, this.at.sequence + 1, sequence, sequence);
      }
      const message = decodeMessage(data);
      this.queue.push({ sequence, time, data, message, verdict: this.acceptance.accept(message) });
      this.queueBytes += data.length;
      this.at = { sequence, digest: null, time };
    }
    const last = this.queue.at(-1);
    if (last !== undefined && messages.length > 0) {
      this.at = { ...this.at, digest: digestOf(last.data) };
      this.unreadable = false;
      this.stopped.over();
    }
    this.options.wake();
  }

  /** A stream that lost its tail may have grown past a cursor again: the message there must still be the same. */
  private async compareIdentity(cursor: Cursor): Promise<void> {
    if (cursor.sequence === 0 || cursor.digest === null) return;
    const { stream } = this.options;
    const identity = await stream.identity(cursor.sequence);
    if (identity === undefined) {
      const state = await stream.state();
      if (state.firstSequence <= cursor.sequence + 1 && cursor.sequence <= state.lastSequence) return;
      throw new StreamGapError(stream.name, cursor.sequence + 1, state.firstSequence, state.lastSequence);
    }
    // the same message may have come again, behind others: then only its time tells
    if (identity.digest !== cursor.digest || identity.time !== cursor.time) {
      throw new StreamReplacedError(
        `${stream.name} holds another message at sequence ${cursor.sequence} than this node applied`,
      );
    }
  }

  private async pause(error: unknown, signal: AbortSignal): Promise<void> {
    let reason = stopReason(error, this.options.stream.name);
    this.unreadable = error instanceof MessageFormatError;
    if (reason === undefined) {
      this.lost(String(error));
    } else {
      const isBehind = error instanceof StreamGapError || error instanceof StreamReplacedError;
      const obstacle = isBehind ? this.options.leftBehind?.(reason, hasLostEnd(error)) : undefined;
      if (isBehind && obstacle !== undefined) reason = `${error.message}. ${obstacle}. ${WAITS}`;
      const isNew = this.stopped.reason !== reason;
      this.stopped.met(reason);
      if (isNew) this.options.wake();
    }
    await this.options.clock.sleep(reason === undefined ? RETRY_MS : STOPPED_RETRY_MS, signal).catch(() => {});
  }

  private lost(error: string): void {
    const { stream, log } = this.options;
    if (stream.connected) this.failures++;
    if (this.failures >= FAILURES_SAID) this.failing.met(`nothing is received, and it is tried again: ${error}`);
    else log.debug("subscription lost", { stream: stream.name, error });
  }
}

/** The stream was made anew, or lost its tail and grew again. */
class StreamReplacedError extends Error {}

/** The stream lacks what was applied here already. */
function hasLostEnd(error: StreamGapError | StreamReplacedError): boolean {
  return error instanceof StreamReplacedError || error.first <= error.wanted;
}

function stopReason(error: unknown, stream: string): string | undefined {
  if (error instanceof StreamGapError || error instanceof StreamReplacedError) {
    const isReplaced = error instanceof StreamReplacedError;
    const what = isReplaced ? "the stream lost data or was made anew" : "messages this node needs are gone";
    // a clone would not have what only this node has
    const help = hasLostEnd(error)
      ? "start this one without it."
      : "make a fresh copy with `marmot clone` on a healthy node.";
    return `${error.message}: ${what}. ${WAITS} Nodes that run help each other; with --no-heal, ${help}`;
  }
  if (error instanceof MessageFormatError) return `${stream}: ${error.message}`;
  if (error instanceof SubscriptionLostError || error instanceof BrokerUnreachableError) return undefined;
  // the broker refuses, such as for a permission that is missing
  return error instanceof MarmotError ? error.message : undefined;
}

/** First 16 bytes of sha256, in hex: MessageIdentity's digest. */
export function digestOf(data: Uint8Array): string {
  return createHash("sha256").update(data).digest("hex").slice(0, 32);
}
