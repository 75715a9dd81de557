/**
 * Keeps a node from publishing far ahead of what it reads. A stream that is full drops its oldest messages, read or not: one
 * transaction that is larger than a small stream would push its own beginning out, and every node would stop.
 */

interface Waiting {
  readonly bytes: number;
  readonly start: () => void;
}

export class Headroom {
  /** how much may be published and not read back, bytes */
  limit = Infinity;
  /** nobody waits for a reader that there never was */
  #isRead = false;
  /** on its way, or stored and not read back, bytes */
  #ahead = 0;
  /** the last sequence read */
  #read = 0;
  /** bytes by sequence, ascending; an answer that was overtaken by others goes with them */
  readonly #stored = new Map<number, number>();
  #waiting: Waiting[] = [];

  /**
   * Publishes once there is room, in the order of the calls; something is always let through.
   * @param publish resolves with the sequence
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

  /** Reading begins behind this sequence. What was stored may be gone, so that it would never be read. */
  readFrom(sequence: number): void {
    this.#isRead = true;
    this.readTo(Infinity);
    this.#read = sequence;
  }

  /** All up to this sequence was read. */
  readTo(sequence: number): void {
    this.#read = sequence;
    for (const [stored, bytes] of this.#stored) {
      if (stored > sequence) break;
      this.#stored.delete(stored);
      this.#ahead -= bytes;
    }
    this.#startWhatFits();
  }

  /** The connection was lost: whoever waits has been told so, and publishes again. */
  forgetWaiting(): void {
    this.#waiting = [];
  }

  /** The same message sent again has the sequence it had. */
  #store(sequence: number, bytes: number): void {
    if (sequence <= this.#read || this.#stored.has(sequence)) this.#free(bytes);
    else this.#stored.set(sequence, bytes);
  }

  #free(bytes: number): void {
    this.#ahead -= bytes;
    this.#startWhatFits();
  }

  /** At once, not in a later turn: what is published meanwhile must not overtake. */
  #startWhatFits(): void {
    for (let next = this.#waiting[0]; next !== undefined; next = this.#waiting[0]) {
      if (this.#isRead && this.#ahead > 0 && this.#ahead + next.bytes > this.limit) return;
      this.#waiting.shift();
      this.#ahead += next.bytes;
      next.start();
    }
  }
}
