/**
 * Prevents a node from publishing far ahead of its own reads. A full stream drops its oldest messages even if they are
 * unread, so a transaction larger than the stream would evict its own beginning and stop every node.
 */

interface Waiting {
  readonly bytes: number;
  readonly start: () => void;
}

export class Headroom {
  /** Maximum number of bytes that may be published but not yet read back. */
  limit = Infinity;
  /** The limit applies only after a reader has started. */
  #isRead = false;
  /** Bytes that are in flight, or stored but not yet read back. */
  #ahead = 0;
  /** The last sequence that was read. */
  #read = 0;
  /**
   * Message sizes by sequence, in acknowledgement order. An out-of-order entry is released with the entries before it.
   */
  readonly #stored = new Map<number, number>();
  #waiting: Waiting[] = [];

  /**
   * Publishes in call order as capacity becomes available. A message is always allowed when nothing is outstanding.
   * @param publish sends the message and resolves with its sequence
   */
  publish(bytes: number, publish: () => Promise<number>): Promise<number> {
    return new Promise((resolve, reject) => {
      const start = (): void => {
        publish().then((sequence) => {
          this.#store(sequence, bytes);
          resolve(sequence);
        }, (error) => {
          this.#free(bytes);
          reject(error);
        });
      };
      this.#waiting.push({ bytes, start });
      this.#startWhatFits();
    });
  }

  /** Records that reading starts after `sequence`. Releases all stored messages, since they may never be read back. */
  readFrom(sequence: number): void {
    this.#isRead = true;
    this.readTo(Infinity);
    this.#read = sequence;
  }

  /** Records that all messages up to `sequence` have been read. */
  readTo(sequence: number): void {
    this.#read = sequence;
    for (const [stored, bytes] of this.#stored) {
      if (stored > sequence) break;
      this.#stored.delete(stored);
      this.#ahead -= bytes;
    }
    this.#startWhatFits();
  }

  /** Discards queued publishes after a disconnect. Their callers have already received an error and will retry. */
  forgetWaiting(): void {
    this.#waiting = [];
  }

  /** Records an acknowledgement. A duplicate publish is acknowledged with its original sequence. */
  #store(sequence: number, bytes: number): void {
    if (sequence <= this.#read || this.#stored.has(sequence)) this.#free(bytes);
    else this.#stored.set(sequence, bytes);
  }

  #free(bytes: number): void {
    this.#ahead -= bytes;
    this.#startWhatFits();
  }

  /** Starts queued publishes synchronously, so that a later call cannot overtake them. */
  #startWhatFits(): void {
    for (let next = this.#waiting[0]; next !== undefined; next = this.#waiting[0]) {
      if (this.#isRead && this.#ahead > 0 && this.#ahead + next.bytes > this.limit) return;
      this.#waiting.shift();
      this.#ahead += next.bytes;
      next.start();
    }
  }
}
