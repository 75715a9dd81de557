/** Tracks requests that wait for a node to reach a position. One polling loop serves all of them. */
import { setTimeout as sleep } from "node:timers/promises";
import type { Node } from "../node/node.ts";
import type { NodeStatus } from "../state/status.ts";

const LOOK_MS = 5;

interface Wanted {
  /** The sequence to reach on each shard. */
  readonly sequences: readonly number[];
  /** Ends the wait when aborted. */
  readonly signal: AbortSignal;
}

interface Request extends Wanted {
  /** The request is woken at this time even if the position has not been reached. */
  readonly until: number;
  readonly wake: (status: NodeStatus) => void;
  readonly fail: (error: unknown) => void;
}

export class Waiting {
  private readonly requests = new Set<Request>();

  constructor(private readonly node: Pick<Node, "cursors" | "status">) {}

  /** Resolves with the node's status when the position is reached, the signal is aborted, or the timeout expires. */
  next(wanted: Wanted, patienceMs: number): Promise<NodeStatus> {
    return new Promise((wake, fail) => {
      this.requests.add({ ...wanted, until: performance.now() + patienceMs, wake, fail });
      if (this.requests.size === 1) void this.looking();
    });
  }

  private async looking(): Promise<void> {
    while (this.requests.size > 0) {
      await sleep(LOOK_MS);
      try {
        this.look();
      } catch (error) {
        for (const { fail } of this.requests) fail(error);
        this.requests.clear();
      }
    }
  }

  private look(): void {
    const [now, cursors] = [performance.now(), this.node.cursors()];
    let status: NodeStatus | undefined;
    for (const request of this.requests) {
      const { sequences, signal, until, wake } = request;
      const isThere = sequences.every((sequence, shard) => sequence <= (cursors[shard] ?? 0));
      if (!isThere && now < until && !signal.aborted) continue;
      // The status is much more expensive than the cursors, so requests that wake together share it.
      status ??= this.node.status();
      this.requests.delete(request);
      wake(status);
    }
  }
}
