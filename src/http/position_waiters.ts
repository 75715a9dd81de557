/** Requests that wait until a node is somewhere: however many there are, one look serves all of them. */
import { setTimeout as sleep } from "node:timers/promises";
import type { Node } from "../node/node.ts";
import type { NodeStatus } from "../state/status.ts";

const LOOK_MS = 5;

interface Wanted {
  /** of each shard */
  readonly sequences: readonly number[];
  /** aborted when it is not waited for any longer */
  readonly signal: AbortSignal;
}

interface Request extends Wanted {
  /** looks at the status by then, whatever was applied */
  readonly until: number;
  readonly wake: (status: NodeStatus) => void;
  readonly fail: (error: unknown) => void;
}

export class Waiting {
  private readonly requests = new Set<Request>();

  constructor(private readonly node: Pick<Node, "cursors" | "status">) {}

  /** Resolves when the node has applied all of it, the signal is aborted, or so many ms have passed: with the status then. */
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
      // a status takes as long as many looks: all that are woken together have the same one
      status ??= this.node.status();
      this.requests.delete(request);
      wake(status);
    }
  }
}
