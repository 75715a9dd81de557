/** Defines the ordered log that carries one shard's changes. JetStream and the simulation implement it. */

export interface StreamMessage {
  /** The position in the stream, starting at 1. */
  readonly sequence: number;
  /** The time at which the stream stored the message, in milliseconds since 1970. */
  readonly time: number;
  readonly data: Uint8Array;
}

/** The bounds and size of a stream. In an empty stream, `firstSequence` is `lastSequence + 1`. */
export interface StreamState {
  readonly firstSequence: number;
  readonly lastSequence: number;
  readonly bytes: number;
  /** The size limit, or -1 if there is none. */
  readonly maxBytes: number;
  /** The age at which messages expire. Absent if the broker does not report it. */
  readonly maxAgeMs?: number | undefined;
  /** The broker's time when it read the state, in milliseconds since 1970. Absent if the broker does not report it. */
  readonly time?: number | undefined;
  /** A broker that is cut off goes on answering for a while, with an outdated end. */
  readonly lacksMajority?: true;
}

/** A broker's copy of a stream. "behind" catches up automatically, and "away" means offline. */
export interface StreamReplica {
  readonly server: string;
  readonly state: "current" | "behind" | "away";
  readonly isLeader: boolean;
}

/** Identifies a message, so that a node can detect a stream that was truncated and has grown again. */
export interface MessageIdentity {
  /** The first 16 bytes of the data's SHA-256 hash, in hexadecimal. */
  readonly digest: string;
  readonly time: number;
}

export interface MessageRange {
  /** The first sequence of the range. Both `from` and `to` are inclusive. */
  readonly from: number;
  readonly to: number;
  /** The approximate size limit for one read. */
  readonly maxBytes: number;
}

/** Delivers messages in sequence order. A gap causes an error. */
export interface Subscription {
  /**
   * Waits for at least one message and returns those that have arrived, up to about `maxBytes`. A larger message is
   * returned alone. Rejects with the signal's reason if aborted.
   * @throws StreamGapError if the next message is no longer in the stream
   * @throws SubscriptionLostError if the subscription has failed. Subscribe again from the next sequence.
   */
  take(maxBytes: number, signal: AbortSignal): Promise<StreamMessage[]>;
  close(): Promise<void>;
}

export interface ChangeStream {
  readonly name: string;
  /** The maximum size of a message's `data`, in bytes. */
  readonly maxPayload: number;
  /** If set, a publisher should keep no more bytes than this unacknowledged. */
  readonly maxInFlightBytes?: number | undefined;
  /** False while the broker is unreachable, in which case `publish` and `state` fail immediately. */
  readonly connected: boolean;
  /** The bytes received of a message that is still arriving, for any stream on the same connection. */
  readonly incompleteBytes?: number;
  state(): Promise<StreamState>;
  /** Lists the brokers that store the stream. Without a quorum, it rejects or lists no leader. */
  replicas?(): Promise<readonly StreamReplica[]>;
  /**
   * Publishes a message and resolves with its sequence once a quorum has stored it. After a rejection the outcome is
   * unknown: the message may already be stored, may be stored later, or may be lost.
   * @param id the deduplication ID. The stream may acknowledge a message with a recent ID without storing it again.
   */
  publish(data: Uint8Array, id: string): Promise<number>;
  /** Subscribes to messages from `sequence` onward. Rejects with StreamGapError if the stream starts after it. */
  subscribe(sequence: number): Promise<Subscription>;
  /** Returns the identity of a message, or undefined if the stream has no message with that sequence. */
  identity(sequence: number): Promise<MessageIdentity | undefined>;
  /** Returns a message's `time` without downloading the message, or undefined if that is not possible. */
  storedAt?(sequence: number): Promise<number | undefined>;
  /**
   * Reads the first messages of a range. Returns an empty array on timeout, and rejects with StreamGapError if the
   * first message is no longer in the stream. Custom streams may omit this method, in which case their messages are not
   * archived.
   */
  read?(range: MessageRange): Promise<StreamMessage[]>;
  /** Returns one message, or undefined if it is not in the stream. Custom streams may omit this method. */
  fetch?(sequence: number): Promise<Uint8Array | undefined>;
  /** Purges the messages before this sequence, which the next message gets if it is higher than any used before. */
  beginAt?(sequence: number): Promise<void>;
  /** Leaves the age limit to the nodes, which enforce it with `beginAt`, and returns it in milliseconds. */
  disableBrokerExpiry?(): Promise<number>;
}
