/** Receives one shard's messages in order, evaluates the acceptance rule for each and queues them for apply. */
import { sha256Hex } from "../../core/sha256.ts";
import { Acceptance, type Delivery, type LastAccepted } from "../../wire/acceptance.ts";
import { decodeMessage } from "../../wire/message_codec.ts";
import type { ChangeStream, StreamMessage, Subscription } from "../../core/change_stream_interface.ts";
import {
  BrokerUnreachableError,
  errorMessage,
  MarmotError,
  MessageFormatError,
  StreamGapError,
  SubscriptionLostError,
} from "../../core/errors.ts";
import type { Condition, Problems } from "../../core/problems.ts";
import type { Runtime } from "../../core/runtime_interface.ts";
import type { Cursor } from "../../sqlite/metadata/cursors.ts";
import { sleepUnlessAborted, untilAborted } from "../../core/async.ts";
import { Overflow, type OverflowRule } from "./overflow.ts";

/** The size limits for the apply queue and for one fetch from the subscription. */
const MAX_QUEUE_BYTES = 4 * 1024 * 1024;
const MAX_FETCH_BYTES = 1024 * 1024;
/** When resubscribing, a larger message at the cursor is not downloaded again. See `verifyCursor`. */
const MAX_REREAD_BYTES = 16 * 1024;
/** The retry delays after a transient failure and after a failure that stops the shard. */
const RETRY_MS = 250;
const STOPPED_RETRY_MS = 10_000;
/** This many consecutive failures while the broker is reachable are reported as a problem. */
const REPORT_AFTER_FAILURES = 20;

const WRITES_QUEUED_NOTICE = "The application can still write; its changes are queued locally.";

export interface SubscriberOptions extends Pick<Runtime, "clock" | "log"> {
  readonly stream: ChangeStream;
  readonly problems: Problems;
  /** Called when messages have arrived or the subscription's state has changed. */
  readonly wake: () => void;
  /**
   * Called on every attempt while the next messages have expired, or while the stream lacks messages that were already
   * applied (`isTruncated`).
   * @returns The reason why recovery cannot start yet, if one is known.
   */
  readonly onStreamGap?: (reason: string, isTruncated: boolean) => string | undefined;
  /** Returns true if the message that has expired at this position was another one than the node has applied. */
  readonly wasTruncated?: (expired: Cursor) => Promise<boolean>;
  /** Called after resubscribing. The stream may have lost its tail in the interval, including acknowledged messages. */
  readonly onResubscribed: () => void;
  /**
   * In a clone, the source's cursor. The file may already contain rows up to this message, which it has not applied
   * yet.
   */
  readonly ahead?: Cursor | undefined;
}

export class Subscriber {
  /** The messages that have not been applied yet. */
  readonly queue: Delivery[] = [];
  /** The messages up to this sequence only acknowledge entries, and have been postponed. */
  postponedThrough = 0;
  overflow: Overflow | undefined;
  /** Set from `postpone` until the next commit. */
  private overflowRule: OverflowRule | undefined;
  private queueBytes = 0;
  private acceptance: Acceptance;
  /** The position of the last message received. */
  private position: Cursor;
  /** That message, until its digest is needed. Hashing every fetch would cost 3% of the CPU time of bulk writes. */
  private unhashed: Uint8Array | undefined;
  /** The size of that message, or undefined if it was received by an earlier process. */
  private lastMessageBytes: number | undefined;
  private isFirstAttempt = true;
  private queueChanged = Promise.withResolvers<undefined>();
  /** Raised while the shard is stopped and needs recovery or an operator. The subscriber keeps retrying. */
  readonly stopped: Condition;
  /** Raised while the queued messages cannot be applied because of an internal error. See `ShardFailures`. */
  readonly applyFailed: Condition;
  private subscribed = false;
  private failures = 0;
  /** Raised while subscribing fails persistently. */
  readonly failing: Condition;
  /**
   * True if the next message is corrupt or has an unsupported version. Resubscribing alone does not clear that problem.
   */
  private isNextUnreadable = false;
  /**
   * True while subscribed to a stream that has all applied messages. Nothing may be published to a stream that lost
   * them.
   */
  isReceiving = false;

  constructor(private readonly options: SubscriberOptions, cursor: Cursor, seen: ReadonlyMap<string, LastAccepted>) {
    this.acceptance = new Acceptance(seen);
    this.position = cursor;
    const shard = { subject: "shard", name: options.stream.name } as const;
    this.stopped = options.problems.condition({ ...shard, message: "shard stopped" });
    this.applyFailed = options.problems.condition({ ...shard, message: "shard stopped by an internal error" });
    this.failing = options.problems.condition({ ...shard, message: "subscription lost", level: "warn" });
  }

  /** The last sequence received. */
  get received(): number {
    return this.position.sequence;
  }

  /** The last accepted message of each origin, as of the last sequence received. */
  get origins(): ReadonlyMap<string, LastAccepted> {
    return this.acceptance.origins;
  }

  /** True if further messages are left in the stream until some have been applied. */
  get isQueueFull(): boolean {
    return this.queueBytes > MAX_QUEUE_BYTES;
  }

  /** Removes the first `count` messages from the queue after they have been applied. */
  dequeue(count: number): void {
    for (const { data } of this.queue.splice(0, count)) this.queueBytes -= data.length;
    this.overflowRule = undefined;
    this.queueChanged.resolve(undefined);
  }

  get waitingBytes(): number {
    return this.queueBytes + (this.overflow?.bytes ?? 0);
  }

  /** Records that all messages so far can wait, and reads on beyond a full queue to find the first that cannot. */
  postpone(rule: OverflowRule): void {
    this.postponedThrough = this.overflow?.lastSequence ?? this.received;
    if (this.overflowRule === undefined) this.queueChanged.resolve(undefined);
    this.overflowRule = rule;
  }

  /** Receives messages until the signal is aborted. Stream errors are reported and retried, never thrown. */
  async run(signal: AbortSignal): Promise<void> {
    while (!signal.aborted) {
      try {
        await this.receive(signal);
      } catch (error) {
        if (signal.aborted) return;
        this.isFirstAttempt = false;
        await this.handleFailure(error, signal);
      }
    }
  }

  private async receive(signal: AbortSignal): Promise<void> {
    if (this.unhashed !== undefined) this.position = { ...this.position, digest: computeMessageDigest(this.unhashed) };
    this.unhashed = undefined;
    const subscription = await this.options.stream.subscribe(this.position.sequence + 1);
    try {
      // Check only after subscribing. A later truncation ends the subscription, so none can be missed.
      await this.verifyCursor(this.position);
      const { ahead } = this.options;
      if (ahead !== undefined && ahead.sequence > this.position.sequence) await this.verifyCursor(ahead);
      if (!this.isNextUnreadable) this.stopped.clear();
      this.failures = 0;
      this.failing.clear();
      if (this.subscribed) this.options.onResubscribed();
      this.subscribed = this.isReceiving = true;
      this.options.wake();
      await this.fetchMessages(subscription, signal);
    } finally {
      this.closeOverflow();
      // The stream may lose the messages that were not queued.
      this.postponedThrough = Math.min(this.postponedThrough, this.received);
      this.isReceiving = false;
      await subscription.close();
    }
  }

  private async fetchMessages(subscription: Subscription, signal: AbortSignal): Promise<void> {
    let fetching: Promise<StreamMessage[]> | undefined;
    while (!signal.aborted) {
      const { overflow, overflowRule, isQueueFull } = this;
      const { promise: changed } = this.queueChanged = Promise.withResolvers();
      if (!isQueueFull && overflow !== undefined) {
        this.enqueue(overflow.take(MAX_FETCH_BYTES));
        if (overflow.bytes === 0) this.closeOverflow();
      } else if (isQueueFull && (overflowRule === undefined || overflow?.mayWait === false)) {
        await untilAborted(changed, signal);
      } else {
        fetching ??= subscription.take(MAX_FETCH_BYTES, signal);
        const messages = await (isQueueFull ? Promise.race([fetching, changed]) : fetching);
        if (messages === undefined) continue;
        fetching = undefined;
        if (!isQueueFull) this.enqueue(messages);
        else (this.overflow ??= new Overflow(overflowRule!, new Acceptance(this.origins))).add(messages);
      }
      this.options.wake();
    }
  }

  private closeOverflow(): void {
    this.overflow?.close();
    this.overflow = undefined;
  }

  private enqueue(messages: readonly StreamMessage[]): void {
    for (const { sequence, time, data } of messages) {
      if (sequence !== this.position.sequence + 1) {
        throw new StreamGapError(this.options.stream.name, this.position.sequence + 1, sequence, sequence);
      }
      const message = decodeMessage(data);
      this.queue.push({ sequence, time, data, message, verdict: this.acceptance.accept(message) });
      this.queueBytes += data.length;
      this.position = { sequence, digest: null, time };
      this.unhashed = data;
      this.lastMessageBytes = data.length;
    }
    if (messages.length > 0) {
      this.isNextUnreadable = false;
      this.stopped.clear();
    }
  }

  /**
   * Throws unless the message at the cursor is the one that was applied, or has expired without leaving a gap. A
   * truncated stream may have grown past the cursor again.
   */
  private async verifyCursor(cursor: Cursor): Promise<void> {
    if (cursor.sequence === 0 || cursor.digest === null) return;
    const { stream } = this.options;
    // A connection that lasts only long enough for one message must not be spent on one that has already been applied.
    const mayBeLarge = cursor !== this.position || (this.lastMessageBytes ?? Infinity) > MAX_REREAD_BYTES;
    if (!this.isFirstAttempt && mayBeLarge && await stream.storedAt?.(cursor.sequence) === cursor.time) return;
    const identity = await stream.identity(cursor.sequence);
    if (identity === undefined) {
      const state = await stream.state();
      const isAdjacent = state.firstSequence <= cursor.sequence + 1 && cursor.sequence <= state.lastSequence;
      if (isAdjacent && !await this.options.wasTruncated?.(cursor)) return;
      const missing = isAdjacent ? cursor.sequence : cursor.sequence + 1;
      throw new StreamGapError(stream.name, missing, state.firstSequence, state.lastSequence);
    }
    // An identical message may have been stored again after different predecessors. Only its time reveals that.
    if (identity.digest !== cursor.digest || identity.time !== cursor.time) {
      throw new StreamReplacedError(
        `the message at sequence ${cursor.sequence} in ${stream.name} differs from the one that this node applied`,
      );
    }
  }

  /** Reports a failure and waits until the next attempt is due. */
  private async handleFailure(error: unknown, signal: AbortSignal): Promise<void> {
    let reason = getStopReason(error, this.options.stream.name);
    this.isNextUnreadable = error instanceof MessageFormatError;
    if (reason === undefined) {
      this.recordTransientFailure(errorMessage(error));
    } else {
      const needsRecovery = error instanceof StreamGapError || error instanceof StreamReplacedError;
      const obstacle = needsRecovery ? this.options.onStreamGap?.(reason, isTruncated(error)) : undefined;
      if (needsRecovery && obstacle !== undefined) reason = `${error.message}. ${obstacle}. ${WRITES_QUEUED_NOTICE}`;
      const isNew = this.stopped.reason !== reason;
      this.stopped.raise(reason);
      if (isNew) this.options.wake();
    }
    await sleepUnlessAborted(this.options.clock, reason === undefined ? RETRY_MS : STOPPED_RETRY_MS, signal);
  }

  private recordTransientFailure(error: string): void {
    const { stream, log } = this.options;
    if (stream.connected) this.failures++;
    if (this.failures >= REPORT_AFTER_FAILURES) {
      this.failing.raise(`Cannot receive from the stream (retrying): ${error}`, {}, "stream_unavailable");
    } else log.debug("subscription lost", { stream: stream.name, error });
  }
}

/** The stream was recreated, or was truncated and has grown again. */
class StreamReplacedError extends Error {}

/** Returns true if the stream has lost its tail, and false if its oldest messages have expired. */
function isTruncated(error: StreamGapError | StreamReplacedError): boolean {
  return error instanceof StreamReplacedError || error.first <= error.wanted;
}

/** Returns the reason for stopping the shard, or undefined if the error is transient. */
function getStopReason(error: unknown, stream: string): string | undefined {
  if (error instanceof StreamGapError || error instanceof StreamReplacedError) {
    const isReplaced = error instanceof StreamReplacedError;
    const cause = isReplaced ? "the stream lost data or was recreated" : "messages that this node needs are missing";
    // After a truncation, a clone would lack the changes that only this node has.
    const remedy = isTruncated(error)
      ? "restart this node without that option."
      : "create a new copy with `marmot clone DATABASE COPY` on a healthy node.";
    return `${error.message}: ${cause}. ${WRITES_QUEUED_NOTICE} Running nodes recover from each other automatically. If this node runs with --no-heal, ${remedy}`;
  }
  if (error instanceof MessageFormatError) return `${stream}: ${error.message}`;
  if (error instanceof SubscriptionLostError || error instanceof BrokerUnreachableError) return undefined;
  // The broker rejected the request, for example because of a missing permission.
  return error instanceof MarmotError ? error.message : undefined;
}

/** Computes the digest used in MessageIdentity: the first 16 bytes of the SHA-256 hash, in hex. */
export function computeMessageDigest(data: Uint8Array): string {
  return sha256Hex(data).slice(0, 32);
}
