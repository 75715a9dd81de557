/**
 * Lets only one shard per connection catch up on a large backlog at a time. The server sends tens of megabytes ahead
 * for each consumer. Many consumers at once would exhaust the memory of a small machine, and by default the server
 * closes a connection that has 64 MiB pending.
 */

/** A shard with a backlog or buffer up to this size needs no slot and is never interrupted. */
const SMALL_BACKLOG_BYTES = 512 * 1024;
/** Maximum unread bytes across all shards without the slot. Beyond it, a subscription ends and is reopened later. */
const MAX_BUFFERED_BYTES = 32 * 1024 * 1024;
/** A shard yields the slot after receiving this many bytes if other shards are waiting. */
const SLOT_QUOTA_BYTES = 64 * 1024 * 1024;

/** Releases the catch-up slot. Further calls do nothing. */
export type ReleaseSlot = () => void;

export class CatchUpScheduler {
  /** Bytes received but not yet read by shards that do not hold the slot. */
  bufferedBytes = 0;
  #isOccupied = false;
  readonly #waiting: (() => void)[] = [];

  /** Waits for the catch-up slot, which is granted in request order. */
  async acquireSlot(): Promise<ReleaseSlot> {
    if (this.#isOccupied) await new Promise<void>((resolve) => this.#waiting.push(resolve));
    this.#isOccupied = true;
    let isReleased = false;
    return () => {
      if (isReleased) return;
      isReleased = true;
      const next = this.#waiting.shift();
      if (next === undefined) this.#isOccupied = false;
      else next();
    };
  }

  /** Returns true if a shard with this backlog must wait for the slot. */
  needsSlot(backlogBytes: number): boolean {
    return backlogBytes > SMALL_BACKLOG_BYTES;
  }

  /** Returns true if the holder of the slot should release it to a waiting shard. */
  shouldYield(receivedBytes: number): boolean {
    return receivedBytes > SLOT_QUOTA_BYTES && this.#waiting.length > 0;
  }

  /** Returns true if a subscription without the slot must end because too much is buffered. */
  exceedsBufferLimit(shardBytes: number): boolean {
    return this.bufferedBytes > MAX_BUFFERED_BYTES && shardBytes > SMALL_BACKLOG_BYTES;
  }
}
