/** Suppresses repeated log messages. */

/** Limits each distinct message to once per interval, because a server may repeat the same message for hours. */
export class Repetitions {
  readonly #told = new Map<string, number>();

  constructor(private readonly quietMs: number) {}

  /** Returns true, and records the message, if it was not logged within the interval. Numbers in `text` are ignored. */
  isNew(text: string, now: number): boolean {
    const key = text.replace(/\d+/g, "#");
    const last = this.#told.get(key);
    if (last !== undefined && now - last < this.quietMs) return false;
    for (const [old, time] of this.#told) if (now - time >= this.quietMs) this.#told.delete(old);
    this.#told.set(key, now);
    return true;
  }
}
