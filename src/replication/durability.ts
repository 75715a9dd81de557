/** Lets everything that is about to leave the node share one sync of its database (invariant I10). */
import { errorMessage } from "../core/errors.ts";
import type { Condition, Problems } from "../core/problems.ts";
import { retry, type RetryPolicy } from "../core/retry.ts";
import type { Clock, CommitSync } from "../core/runtime_interface.ts";

const RETRY_MS = 1_000;

export class Durability implements CommitSync {
  /** The sync that has not begun yet. A running one may miss the caller's commits. */
  private next: Promise<void> | undefined;
  private latest: Promise<void> = Promise.resolve();
  private readonly failing: Condition;

  constructor(
    private readonly disk: CommitSync,
    private readonly clock: Clock,
    problems: Problems,
    private readonly signal: AbortSignal,
  ) {
    this.failing = problems.condition({ subject: "node", message: "cannot sync the database; publishing waits" });
  }

  get isFailing(): boolean {
    return this.failing.reason !== undefined;
  }

  /** Reports and repeats a failed sync. Rejects only when replication ends. */
  makeDurable(): Promise<void> {
    return this.next ??= this.latest = this.latest.then(() => this.sync());
  }

  private async sync(): Promise<void> {
    const { disk, clock, failing, signal } = this;
    this.next = undefined;
    const policy: RetryPolicy = (error) => {
      signal.throwIfAborted();
      failing.raise(errorMessage(error));
      return RETRY_MS;
    };
    await retry(() => disk.makeDurable(), policy, clock, signal);
    signal.throwIfAborted();
    failing.clear();
  }
}
