/** How far the node is: for whoever waits until it has caught up, and for applications whose users read their own writes. */
import { setTimeout as sleep } from "node:timers/promises";
import type { Node } from "../node/node.ts";
import { formatPosition, inVain, isReached, parsePosition, type Position, positionOf } from "../state/position.ts";
import type { NodeStatus } from "../state/status.ts";
import { reasonsAgainst, statusOf } from "./dashboard_state.ts";
import { Waiting } from "./position_waiters.ts";

/** How long `/readyz?sync` waits at most, ms */
const SYNC_MS = 30_000;
const SYNC_LOOK_MS = 100;
/** A broker that is away, or a table that waits for a migration, is not waited for any longer: a user waits meanwhile, ms */
const PATIENCE_MS = 200;
/** By node, where it was read once: that takes a connection */
const clusters = new Map<string, string>();
/** The requests of each node */
const waiting = new WeakMap<Node, Waiting>();

/**
 * @param isSync wait until this node has published what it has, and applied what there is
 * @returns why it is not ready
 */
export async function readiness(node: Node, isSync: boolean, signal: AbortSignal): Promise<string | undefined> {
  // the database is read only to say what is in the way
  if (reasonsAgainst({ running: true, ...node.status() }).length > 0) {
    const reasons = reasonsAgainst(await statusOf(node));
    if (reasons.length > 0) return reasons.join("\n");
  }
  if (!isSync) return undefined;
  const limit = AbortSignal.any([signal, AbortSignal.timeout(SYNC_MS)]);
  try {
    await node.settled(limit);
    // the others need not be asked for what is known here. A stream may have become shorter, though, which is learned later
    const isBehind = () => node.status().shards.some(({ cursor, end }) => cursor < end);
    for (const start = performance.now(); isBehind() && performance.now() < start + SYNC_MS / 2;) {
      await sleep(SYNC_LOOK_MS, undefined, { signal: limit });
    }
    while (!await hasCaughtUp(node)) await sleep(SYNC_LOOK_MS, undefined, { signal: limit });
    return undefined;
  } catch {
    return "the node has not caught up yet";
  }
}

async function hasCaughtUp(node: Node): Promise<boolean> {
  const own = (await node.nodes()).find(({ id }) => id === node.id);
  return own?.behind.messages === 0;
}

/**
 * Where the node is once the cluster has all that was committed here before.
 * @throws MarmotError (failure) when the signal was aborted before
 */
export async function positionAfterWrites(node: Node, signal: AbortSignal): Promise<string> {
  const limit = node.status().connected ? signal : AbortSignal.any([signal, AbortSignal.timeout(PATIENCE_MS)]);
  try {
    await node.settled(limit);
  } catch (error) {
    if (!limit.aborted) throw error;
    const { connected } = node.status();
    throw inVain(connected ? "what was written here is not published yet" : "the broker is away");
  }
  return formatPosition(whereIs(node, node.status()));
}

/** @throws MarmotError (usage) for what is no position of this cluster; (failure) when the signal was aborted before */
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
        : `changes of the table ${waits.table} wait here: ${waits.reason}`,
    );
  }
}

function whereIs(node: Node, { shards }: NodeStatus): Position {
  const cluster = clusters.get(node.id);
  // there are none before the first connection to the broker
  if (shards.length > 0 && cluster !== undefined) return { cluster, sequences: shards.map(({ cursor }) => cursor) };
  const position = positionOf(node.dbPath);
  // by then the cluster has given it one, if it has any
  if (shards.length > 0) clusters.set(node.id, position.cluster);
  return position;
}
