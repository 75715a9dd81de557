/** Decides whether the proxy is failing its visitors, as opposed to a few of their requests. */

const SAMPLE_SIZE = 10;
const MIN_FAILURES = 5;
const MAX_AGE_MS = 60_000;

/** Reads and writes each have their own, because successful page views would hide that nobody can write. */
export class RecentFailures {
  /** The latest requests. Those that succeeded are undefined. */
  private readonly sample: ({ readonly reason: string; readonly at: number } | undefined)[] = [];

  constructor(private readonly kind: "read" | "write", private readonly now: () => number) {}

  /** @param reason given if the request failed */
  record(reason?: string): void {
    if (this.sample.push(reason === undefined ? undefined : { reason, at: this.now() }) > SAMPLE_SIZE) {
      this.sample.shift();
    }
  }

  clear(): void {
    this.sample.length = 0;
  }

  describe(): string | undefined {
    const failures = this.sample.filter((failure) => failure !== undefined && this.now() - failure.at < MAX_AGE_MS);
    return failures.length < MIN_FAILURES ? undefined : `${this.kind} requests are failing: ${failures.at(-1)!.reason}`;
  }
}
