/** Tracks requests that wait for a node to reach a position. One polling loop serves all of them. */
import { setTimeout as sleep } from "node:timers/promises";
import type { Node } from "../node/node.ts";
import type { NodeStatus } from "../state/status.ts";

const POLL_INTERVAL_MS = 5;

interface WaitTarget {
  /** The sequence to reach on each shard. */
  readonly sequences: readonly number[];
  /** Ends the wait when aborted. */
  readonly signal: AbortSignal;
}

interface Waiter extends WaitTarget {
  /** The request is woken at this time even if the position has not been reached. */
  readonly deadline: number;
  readonly wake: (status: NodeStatus) => void;
  readonly fail: (error: unknown) => void;
}

export class PositionWaiters {
  private readonly requests = new Set<Waiter>();

  constructor(private readonly node: Pick<Node, "cursors" | "status">) {}

  /** Resolves with the node's status when the position is reached, the signal is aborted, or the timeout expires. */
  wait(target: WaitTarget, timeoutMs: number): Promise<NodeStatus> {
    return new Promise((wake, fail) => {
      this.requests.add({ ...target, deadline: performance.now() + timeoutMs, wake, fail });
      if (this.requests.size === 1) void this.runPollLoop();
    });
  }

  private async runPollLoop(): Promise<void> {
    while (this.requests.size > 0) {
      await sleep(POLL_INTERVAL_MS);
      try {
        this.wakeDueWaiters();
      } catch (error) {
        for (const { fail } of this.requests) fail(error);
        this.requests.clear();
      }
    }
  }

  private wakeDueWaiters(): void {
    const [now, cursors] = [performance.now(), this.node.cursors()];
    let status: NodeStatus | undefined;
    for (const request of this.requests) {
      const { sequences, signal, deadline, wake } = request;
      const hasReached = sequences.every((sequence, shard) => sequence <= (cursors[shard] ?? 0));
      if (!hasReached && now < deadline && !signal.aborted) continue;
      // The status is much more expensive than the cursors, so requests that wake together share it.
      status ??= this.node.status();
      this.requests.delete(request);
      wake(status);
    }
  }
}
