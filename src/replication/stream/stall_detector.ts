/** Detects a node that is connected and has a backlog, but does not advance. */

/** Only connected time counts, and it accumulates across reconnects, so a link that keeps dropping out is reported. */
const STALL_MS = 60_000;
/** A node that applies messages of this age must work through older messages before it can read its own back. */
const CATCHING_UP_AGE_MS = STALL_MS / 2;
/** A message that arrives from its beginning again must get this much further, so that chance does not look like progress. */
const FURTHER_FACTOR = 1.5;

/** The state of all shards. They share one link, so a shard may wait while another advances. */
export interface BacklogSample {
  /** The sum of the cursors. */
  readonly applied: number;
  /** The greatest age of a shard's last applied message, among the shards that advanced since the previous sample. */
  readonly appliedAgeMs: number;
  /** See `ChangeStream.incompleteBytes`. */
  readonly incompleteBytes: number;
  /** The sum of `Publisher.progress`. */
  readonly published: number;
  /** True if a stream has messages that this node has not applied, or the node has not caught up since it connected. */
  readonly isBehind: boolean;
  /** Returns true if local changes have not been read back. Called only if publishing has not advanced. */
  readonly hasPending: () => boolean;
}

export class StallDetector {
  private previous = { applied: 0, published: 0, incompleteBytes: 0 };
  /** The most bytes of the next message that an interrupted attempt received. */
  private mostLostBytes = 0;
  private receiveWaitMs = 0;
  private publishWaitMs = 0;

  /**
   * Returns the direction that has stalled, if any.
   * @param elapsedMs the connected time since the previous call
   */
  update(sample: BacklogSample, elapsedMs: number): "receiving" | "publishing" | undefined {
    const { applied, published, incompleteBytes } = sample;
    const hasApplied = applied !== this.previous.applied;
    const before = this.previous.incompleteBytes;
    if (hasApplied) this.mostLostBytes = 0;
    else if (incompleteBytes < before) this.mostLostBytes = Math.max(this.mostLostBytes, before);
    const isReceivingMessage = incompleteBytes > Math.max(before, FURTHER_FACTOR * this.mostLostBytes);
    const isCatchingUp = isReceivingMessage || hasApplied && sample.appliedAgeMs > CATCHING_UP_AGE_MS;
    const isPublishing = published !== this.previous.published || isCatchingUp || !sample.hasPending();
    this.receiveWaitMs = hasApplied || isReceivingMessage || !sample.isBehind ? 0 : this.receiveWaitMs + elapsedMs;
    this.publishWaitMs = isPublishing ? 0 : this.publishWaitMs + elapsedMs;
    this.previous = { applied, published, incompleteBytes };
    if (this.receiveWaitMs >= STALL_MS) return "receiving";
    return this.publishWaitMs >= STALL_MS ? "publishing" : undefined;
  }
}
