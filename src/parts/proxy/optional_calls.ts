/** Bounds the time that reads spend on calls to the node, because reads continue without a node or a broker. */

/** The longest wait for the node where no guarantee depends on it. */
export const BRIEF_WAIT_MS = 7;

/** Calls of one kind. An outage delays only the reads at its beginning. */
export class OptionalCalls {
  private readonly outstanding = new Set<{ readonly since: number }>();

  constructor(private readonly now: () => number) {}

  /** Returns undefined if the call fails or takes longer than `waitMs`, and at once while an earlier one does. */
  attempt<T>(waitMs: number, call: () => Promise<T>): Promise<T | undefined> {
    const [oldest] = this.outstanding;
    const entry = { since: this.now() };
    if (oldest !== undefined && entry.since - oldest.since >= waitMs) return Promise.resolve(undefined);
    this.outstanding.add(entry);
    return new Promise((resolve) => {
      const timer = setTimeout(() => resolve(undefined), waitMs);
      void call().catch(() => undefined).then((result) => {
        this.outstanding.delete(entry);
        clearTimeout(timer);
        resolve(result);
      });
    });
  }
}
