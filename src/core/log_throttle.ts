/** Suppresses repeated log messages. */

/** Limits each distinct message to once per interval, because a server may repeat the same message for hours. */
export class LogThrottle {
  readonly #loggedAt = new Map<string, number>();

  constructor(private readonly intervalMs: number) {}

  /** Returns true, and records the message, if it was not logged within the interval. Numbers in `text` are ignored. */
  shouldLog(text: string, now: number): boolean {
    const key = text.replace(/\d+/g, "#");
    const last = this.#loggedAt.get(key);
    if (last !== undefined && now - last < this.intervalMs) return false;
    for (const [old, time] of this.#loggedAt) if (now - time >= this.intervalMs) this.#loggedAt.delete(old);
    this.#loggedAt.set(key, now);
    return true;
  }
}
