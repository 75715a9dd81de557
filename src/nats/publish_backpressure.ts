/**
 * Prevents a node from publishing far ahead of its own reads. A full stream drops its oldest messages even if they are
 * unread, so a transaction larger than the stream would evict its own beginning and stop every node.
 */

interface QueuedPublish {
  readonly bytes: number;
  readonly start: () => void;
}

export class PublishBackpressure {
  /** Maximum number of bytes that may be published but not yet read back. */
  limitBytes = Infinity;
  /** The limit applies only after a reader has started. */
  #hasReader = false;
  /** Bytes that are in flight, or stored but not yet read back. */
  #unreadBytes = 0;
  /** The last sequence that was read. */
  #lastReadSequence = 0;
  /**
   * Message sizes by sequence, in acknowledgement order. An out-of-order entry is released with the entries before it.
   */
  readonly #sizeBySequence = new Map<number, number>();
  #queue: QueuedPublish[] = [];

  /**
   * Publishes in call order as capacity becomes available. A message is always allowed when nothing is outstanding.
   * @param publish sends the message and resolves with its sequence
   */
  publish(bytes: number, publish: () => Promise<number>): Promise<number> {
    return new Promise((resolve, reject) => {
      const start = (): void => {
        publish().then((sequence) => {
          this.#recordAck(sequence, bytes);
          resolve(sequence);
        }, (error) => {
          this.#releaseBytes(bytes);
          reject(error);
        });
      };
      this.#queue.push({ bytes, start });
      this.#drainQueue();
    });
  }

  /** Records that reading starts after `sequence`. Releases all stored messages, since they may never be read back. */
  startReadingAfter(sequence: number): void {
    this.#hasReader = true;
    this.markReadUpTo(Infinity);
    this.#lastReadSequence = sequence;
  }

  /** Records that all messages up to `sequence` have been read. */
  markReadUpTo(sequence: number): void {
    this.#lastReadSequence = sequence;
    for (const [stored, bytes] of this.#sizeBySequence) {
      if (stored > sequence) break;
      this.#sizeBySequence.delete(stored);
      this.#unreadBytes -= bytes;
    }
    this.#drainQueue();
  }

  /** Discards queued publishes after a disconnect. Their callers have already received an error and will retry. */
  clearQueue(): void {
    this.#queue = [];
  }

  /** Records an acknowledgement. A duplicate publish is acknowledged with its original sequence. */
  #recordAck(sequence: number, bytes: number): void {
    if (sequence <= this.#lastReadSequence || this.#sizeBySequence.has(sequence)) this.#releaseBytes(bytes);
    else this.#sizeBySequence.set(sequence, bytes);
  }

  #releaseBytes(bytes: number): void {
    this.#unreadBytes -= bytes;
    this.#drainQueue();
  }

  /** Starts queued publishes synchronously, so that a later call cannot overtake them. */
  #drainQueue(): void {
    for (let next = this.#queue[0]; next !== undefined; next = this.#queue[0]) {
      if (this.#hasReader && this.#unreadBytes > 0 && this.#unreadBytes + next.bytes > this.limitBytes) return;
      this.#queue.shift();
      this.#unreadBytes += next.bytes;
      next.start();
    }
  }
}
