/**
 * Takes an ephemeral node out of its cluster at a stop. No step deletes the node's databases, and after an interruption
 * the next start makes it a full member again. See docs/internals/broker.md.
 */
import { releasePartition } from "../cluster/id_allocator.ts";
import { readLastSequences } from "../cluster/membership.ts";
import { leaveDirectory, listNodes } from "../cluster/node_directory.ts";
import { removeVanished } from "../cluster/vanished_nodes.ts";
import { untilAborted } from "../core/async.ts";
import type { Broker, Registry } from "../core/broker_interface.ts";
import { DEPARTURE_TIMEOUT_MS } from "../core/defaults.ts";
import { errorMessage, NoSuccessorError } from "../core/errors.ts";
import { retryBroker } from "../core/retry.ts";
import type { Runtime } from "../core/runtime_interface.ts";
import type { RunningNode } from "../node/node.ts";
import { readStatus } from "../state/status.ts";
import { countDebts } from "../sqlite/changelog/sum_debts.ts";
import { withDatabase } from "../state/data_directory.ts";
import { selectTrusted } from "../core/roles.ts";

const FINISH_TIMEOUT_MS = 6_000;
const PREPARE_TIMEOUT_MS = DEPARTURE_TIMEOUT_MS - FINISH_TIMEOUT_MS;
const POLL_INTERVAL_MS = 200;
/** A successor is ready shortly before it appears in the directory. */
const ALONE_GRACE_MS = 3_000;
const FAILURE_MESSAGE = "cannot leave the cluster; this node stays a member, so keep its disk and start it again";
const LAST_NODE_MESSAGE = "the cluster ends with this node; to continue from the backup, start one node with " +
  "--create and the same --store instead of --join, and create a new invitation";

/** The steps that concern the node's broker and key. */
export interface BrokerRole {
  handOver(signal: AbortSignal): Promise<void>;
  endAccess(registry: Registry): Promise<void>;
}

interface CopiedDatabase {
  readonly node: RunningNode;
  readonly broker: Broker;
  /** The IDs of the other nodes that have all of this node's changes. */
  readonly successors: readonly string[];
}

export class Departure {
  /** "last" if no other node could succeed this one, and "member" if the cluster continues with it as a member. */
  private remains: "last" | "member" | undefined;
  private hasStore = false;
  private nodes: readonly RunningNode[] = [];
  private copied: readonly CopiedDatabase[] = [];
  private step = "";

  constructor(private readonly role: () => BrokerRole | undefined, private readonly runtime: Runtime) {}

  /** True if the cluster or its backup may still need this node's disk. Read it once the nodes have stopped. */
  get hasFailed(): boolean {
    if (this.remains === "last") return this.nodes.some(({ hasIncompleteBackup }) => hasIncompleteBackup);
    return this.remains === "member";
  }

  /**
   * Passes on everything that only this node has. Call it while the nodes still run.
   * @param nodes one for each database, ending with the main one
   */
  prepare(
    nodes: readonly RunningNode[],
    publish: (signal: AbortSignal) => Promise<void>,
    hasStore = false,
  ): Promise<void> {
    this.hasStore = hasStore;
    this.nodes = nodes;
    return this.attempt(PREPARE_TIMEOUT_MS, async (signal) => {
      this.begin("publishing its changes", signal);
      await publish(signal);
      this.begin("waiting for another node to apply them", signal);
      const copied = await Promise.all(nodes.map(async (node) => {
        const broker = await node.joined;
        const successors = await this.retry(() => this.waitForSuccessors(node, broker, signal), signal);
        return { node, broker, successors };
      }));
      this.begin("giving up its broker role", signal);
      await this.retry(async () => await this.role()?.handOver(signal), signal);
      signal.throwIfAborted();
      this.copied = copied;
    });
  }

  /** Ends the membership if `prepare` has succeeded. Call it when the nodes have stopped but are still connected. */
  async finish(): Promise<void> {
    const main = this.copied.at(-1);
    if (main === undefined) return;
    await this.attempt(FINISH_TIMEOUT_MS, async (signal) => {
      this.begin("returning its IDs", signal);
      for (const { node: { dbPath } } of this.copied) {
        const { pending, unrepaired = [] } = await readStatus(dbPath);
        const hasUnpublished = unrepaired.length > 0 || pending.some(({ entries }) => entries > 0);
        if (hasUnpublished) throw new Error(`a program is still writing to ${dbPath}`);
      }
      await Promise.all(this.copied.map((database) => this.retry(() => this.leaveDatabase(database, signal), signal)));
      this.begin("ending its access", signal);
      await this.retry(async () => await this.role()?.endAccess(main.broker.registry), signal);
      this.runtime.log.info("left the cluster");
    });
  }

  private async leaveDatabase({ node, broker, successors }: CopiedDatabase, signal: AbortSignal): Promise<void> {
    const { registry } = broker;
    // The nodes that were the first to have its changes may have left too.
    while (!await leaveDirectory(registry, node.id, successors)) {
      successors = await this.waitForSuccessors(node, broker, signal);
    }
    await Promise.all([
      releasePartition(registry, node.id, node.highestIds, "left"),
      removeVanished(registry, node.id),
    ]);
  }

  /** The streams are not enough, because they expire and do not contain large uploads. */
  private async waitForSuccessors(own: RunningNode, broker: Broker, signal: AbortSignal): Promise<string[]> {
    const graceEnd = this.runtime.clock.now() + ALONE_GRACE_MS;
    let sequences: readonly number[] | undefined;
    for (;; await this.runtime.clock.sleep(POLL_INTERVAL_MS, signal)) {
      // Rows that were written without triggers, as in a table rebuild, reach the streams only through a repair.
      if (sequences === undefined && !(await readStatus(own.dbPath)).unrepaired?.length) {
        const isPaid = withDatabase(own.dbPath, { readOnly: true }, countDebts).length === 0;
        if (isPaid) sequences = await readLastSequences(broker.streams);
      }
      const nodes = selectTrusted(await listNodes(broker, this.runtime, signal, true));
      const others = nodes.filter(({ id, state }) => id !== own.id && state !== "stopped");
      if (others.length === 0 && this.runtime.clock.now() > graceEnd) {
        throw new NoSuccessorError("no other node is running");
      }
      const current = others.filter(({ state, cursors, stops, incomplete, unwrittenFiles }) =>
        state === "runs" && stops.length === 0 && !incomplete && !unwrittenFiles &&
        sequences?.every((sequence, shard) => sequence <= (cursors[shard] ?? 0))
      );
      if (current.length > 0) return current.map(({ id }) => id);
    }
  }

  private begin(step: string, signal: AbortSignal): void {
    signal.throwIfAborted();
    this.step = step;
    this.runtime.log.info("leaving the cluster", { step });
  }

  private retry<T>(request: () => Promise<T>, signal: AbortSignal): Promise<T> {
    return retryBroker(request, this.runtime.clock, signal);
  }

  private async attempt(timeoutMs: number, steps: (signal: AbortSignal) => Promise<void>): Promise<void> {
    const ended = new AbortController();
    const timer = setTimeout(() => ended.abort(new Error(`not finished after ${timeoutMs / 1_000} s`)), timeoutMs);
    try {
      await untilAborted(steps(ended.signal), ended.signal);
    } catch (error) {
      const reason = errorMessage(error);
      this.remains = error instanceof NoSuccessorError ? "last" : "member";
      // The last node has published its changes, and its stop waits for the backup.
      if (this.remains === "last" && this.hasStore) {
        return this.runtime.log.warn(LAST_NODE_MESSAGE, { reason });
      }
      this.runtime.log.error(FAILURE_MESSAGE, { step: this.step, reason });
    } finally {
      clearTimeout(timer);
      ended.abort();
    }
  }
}
