/** Implements /readyz, /position and /wait, which let clients wait for a node to catch up and read their own writes. */
import { setTimeout as sleep } from "node:timers/promises";
import type { Node } from "../node/node.ts";
import { formatPosition, inVain, isReached, parsePosition, type Position, positionOf } from "../state/position.ts";
import type { NodeStatus } from "../state/status.ts";
import { reasonsAgainst, statusOf } from "./dashboard_state.ts";
import { Waiting } from "./position_waiters.ts";

/** The maximum wait of `/readyz?sync`. */
const SYNC_MS = 30_000;
const SYNC_LOOK_MS = 100;
/** The maximum wait while the broker is unreachable or changes are parked. It is short because a user is waiting. */
const PATIENCE_MS = 200;
/** Caches cluster IDs by node ID, because reading one requires opening the database. */
const clusters = new Map<string, string>();
const waiting = new WeakMap<Node, Waiting>();

/**
 * Returns the reason why the node is not ready, or undefined if it is ready.
 * @param isSync whether to wait until the node has published its pending changes and applied all stream messages
 */
export async function readiness(node: Node, isSync: boolean, signal: AbortSignal): Promise<string | undefined> {
  // Check the in-memory status first, and read the database only to describe a problem.
  if (reasonsAgainst({ running: true, ...node.status() }).length > 0) {
    const reasons = reasonsAgainst(await statusOf(node));
    if (reasons.length > 0) return reasons.join("\n");
  }
  if (!isSync) return undefined;
  const limit = AbortSignal.any([signal, AbortSignal.timeout(SYNC_MS)]);
  try {
    await node.settled(limit);
    // Wait on the local status first, to avoid polling other nodes. Limit this wait, because the known end of a stream
    // is stale after a truncation.
    const isBehind = () => node.status().shards.some(({ cursor, end }) => cursor < end);
    for (const start = performance.now(); isBehind() && performance.now() < start + SYNC_MS / 2;) {
      await sleep(SYNC_LOOK_MS, undefined, { signal: limit });
    }
    while (!await hasCaughtUp(node)) await sleep(SYNC_LOOK_MS, undefined, { signal: limit });
    return undefined;
  } catch {
    return "node has not caught up yet";
  }
}

async function hasCaughtUp(node: Node): Promise<boolean> {
  const own = (await node.nodes()).find(({ id }) => id === node.id);
  return own?.behind.messages === 0;
}

/**
 * Waits until all earlier local commits have been published, and returns the node's position.
 * @throws MarmotError (failure) if the signal is aborted first
 */
export async function positionAfterWrites(node: Node, signal: AbortSignal): Promise<string> {
  const limit = node.status().connected ? signal : AbortSignal.any([signal, AbortSignal.timeout(PATIENCE_MS)]);
  try {
    await node.settled(limit);
  } catch (error) {
    if (!limit.aborted) throw error;
    const { connected } = node.status();
    throw inVain(connected ? "local changes have not been published yet" : "the broker is unreachable");
  }
  return formatPosition(whereIs(node, node.status()));
}

/**
 * Waits until the node has reached a position and has no parked changes.
 * @throws MarmotError (usage) if `text` is not a position in this cluster, or (failure) if the wait is aborted or times
 * out
 */
export async function untilReached(node: Node, text: string, signal: AbortSignal): Promise<void> {
  const wanted = parsePosition(text);
  const requests = waiting.get(node) ?? new Waiting(node);
  waiting.set(node, requests);
  const start = performance.now();
  for (let status = node.status();; status = await requests.next({ ...wanted, signal }, PATIENCE_MS)) {
    const { connected, parked: [waits] } = status;
    const here = whereIs(node, status);
    if (isReached(here, wanted) && waits === undefined) return;
    const isInVain = (!connected || waits !== undefined) && performance.now() - start >= PATIENCE_MS;
    if (!signal.aborted && !isInVain) continue;
    throw inVain(
      waits === undefined
        ? `this node is at ${formatPosition(here)}`
        : `changes to table ${waits.table} are parked on this node: ${waits.reason}`,
    );
  }
}

function whereIs(node: Node, { shards }: NodeStatus): Position {
  const cluster = clusters.get(node.id);
  // The status lists no shards before the first broker connection.
  if (shards.length > 0 && cluster !== undefined) return { cluster, sequences: shards.map(({ cursor }) => cursor) };
  const position = positionOf(node.dbPath);
  // Once the node has connected, its cluster ID is final and can be cached.
  if (shards.length > 0) clusters.set(node.id, position.cluster);
  return position;
}
