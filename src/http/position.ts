/** Implements /readyz, /position and /wait, which let clients wait for a node to catch up and read their own writes. */
import { setTimeout as sleep } from "node:timers/promises";
import { errorMessage } from "../core/errors.ts";
import { formatPosition, joinPositions, type Position, splitPosition } from "../core/position.ts";
import { linkDemand } from "../runtime/link_demand.ts";
import type { Node } from "../node/node.ts";
import { isReached, parsePosition, readPositionFromFile, waitFailedError } from "../state/position.ts";
import { getReachedSequence, type NodeStatus } from "../state/status.ts";
import { listNotReadyReasons, readReport } from "./dashboard_state.ts";

/** The maximum wait of `/readyz?sync`. */
const SYNC_TIMEOUT_MS = 30_000;
/** The maximum wait while the broker is unreachable or changes are parked. It is short because a user is waiting. */
const BLOCKED_TIMEOUT_MS = 200;
const POLL_INTERVAL_MS = 5;
/** Caches cluster IDs by node ID, because reading one requires opening the database. */
const clusterIds = new Map<string, string>();
const waitersByNode = new WeakMap<Node, PositionWaiters>();

/**
 * Returns the reason why the node is not ready, or undefined if it is ready.
 * @param isSync whether to wait until the node has published its pending changes and applied all stream messages
 */
export async function checkReadiness(node: Node, isSync: boolean, signal: AbortSignal): Promise<string | undefined> {
  linkDemand.record();
  // Check the in-memory status first, and read the database only to describe a problem.
  if (listNotReadyReasons({ running: true, ...node.status() }).length > 0) {
    const reasons = listNotReadyReasons(await readReport(node));
    if (reasons.length > 0) return reasons.join("\n");
  }
  if (!isSync) return undefined;
  const limit = AbortSignal.any([signal, AbortSignal.timeout(SYNC_TIMEOUT_MS)]);
  try {
    await node.inSync(limit);
    return listNotReadyReasons({ running: true, ...node.status() })[0];
  } catch (error) {
    return `node has not caught up yet${limit.aborted ? "" : `: ${errorMessage(error)}`}`;
  }
}

/** The main node comes first, because its wait covers the whole site. */
export async function getSitePosition(nodes: readonly Node[], signal: AbortSignal): Promise<string> {
  const main = await getPositionAfterWrites(nodes[0]!, signal);
  return joinPositions([
    main,
    ...nodes.slice(1).map((node) => formatPosition(getCurrentPosition(node, node.status()))),
  ]);
}

/**
 * Waits until all earlier local commits have been published, and returns the node's position.
 * @param failsFast whether to give up soon while the broker is unreachable
 * @throws MarmotError (failure) if the signal is aborted first
 */
export async function getPositionAfterWrites(
  node: Node,
  signal: AbortSignal,
  { failsFast = true } = {},
): Promise<string> {
  const isBlocked = failsFast && !node.status().connected;
  const limit = isBlocked ? AbortSignal.any([signal, AbortSignal.timeout(BLOCKED_TIMEOUT_MS)]) : signal;
  try {
    await node.settled(limit);
  } catch (error) {
    if (!limit.aborted) throw error;
    const { connected } = node.status();
    throw waitFailedError(connected ? "local changes have not been published yet" : "the broker is unreachable");
  }
  return formatPosition(getCurrentPosition(node, node.status()));
}

/** Waits for each part of a position. @param nodes the site's nodes, of which the first is the main one */
export async function waitUntilSiteReached(nodes: readonly Node[], text: string, signal: AbortSignal): Promise<void> {
  parsePosition(text);
  const findNode = (part: string) => nodes.find(({ writeLease }) => part.startsWith(writeLease.cluster)) ?? nodes[0]!;
  for (const part of splitPosition(text)) await waitUntilReached(findNode(part), part, signal);
}

/**
 * Waits until the node has reached a position and has no parked changes.
 * @param failsFast whether to give up soon while the broker is unreachable or changes are parked
 * @throws MarmotError (usage) if `text` is not a position in this cluster, or (failure) if the wait is aborted or times
 * out
 */
export async function waitUntilReached(
  node: Node,
  text: string,
  signal: AbortSignal,
  { failsFast = true } = {},
): Promise<void> {
  const target = parsePosition(text);
  const waiters = waitersByNode.get(node) ?? new PositionWaiters(node);
  waitersByNode.set(node, waiters);
  const start = performance.now();
  for (let status = node.status();; status = await waiters.wait({ ...target, signal }, BLOCKED_TIMEOUT_MS)) {
    const { connected, parked: [firstParked] } = status;
    const current = getCurrentPosition(node, status);
    if (isReached(current, target) && firstParked === undefined) return;
    const isBlocked = !connected || firstParked !== undefined;
    const shouldGiveUp = failsFast && isBlocked && performance.now() - start >= BLOCKED_TIMEOUT_MS;
    if (!signal.aborted && !shouldGiveUp) continue;
    throw waitFailedError(
      firstParked === undefined
        ? `this node is at ${formatPosition(current)}`
        : `changes to table ${firstParked.table} are parked on this node: ${firstParked.reason}`,
    );
  }
}

function getCurrentPosition(node: Node, { shards }: NodeStatus): Position {
  const cluster = clusterIds.get(node.id);
  // The status lists no shards before the first broker connection.
  if (shards.length > 0 && cluster !== undefined) return { cluster, sequences: shards.map(getReachedSequence) };
  const position = readPositionFromFile(node.dbPath);
  // Once the node has connected, its cluster ID is final and can be cached.
  if (shards.length > 0) clusterIds.set(node.id, position.cluster);
  return position;
}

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

/** Tracks requests that wait for a node to reach a position. One polling loop serves all of them. */
class PositionWaiters {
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
