/** Suppresses repeated log messages. */

/** A server may repeat itself for hours; each thing it says is worth telling once a while. */
export class Repetitions {
  readonly #told = new Map<string, number>();

  constructor(private readonly quietMs: number) {}

  /** Whether `text`, numbers apart, was not told lately; counts as told then. */
  isNew(text: string, now: number): boolean {
    const key = text.replace(/\d+/g, "#");
    const last = this.#told.get(key);
    if (last !== undefined && now - last < this.quietMs) return false;
    for (const [old, time] of this.#told) if (now - time >= this.quietMs) this.#told.delete(old);
    this.#told.set(key, now);
    return true;
  }
}
