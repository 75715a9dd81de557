/** Lists the nodes of a cluster with their state and replication lag. */
import type { Broker, Registry } from "../core/broker_interface.ts";
import type { ChangeStream, MessageIdentity, StreamState } from "../core/change_stream_interface.ts";
import { formatCount, SHORT_ID_LENGTH } from "../core/format.ts";
import { msSince } from "../core/problems.ts";
import { jsonKey, supportsWatch } from "../core/registry_client.ts";
import type { Runtime } from "../core/runtime_interface.ts";
import { bytesToHex } from "../wire/bytes.ts";
import type { NodeReport } from "./node_report.ts";
import {
  collectReports,
  deleteReport,
  NODES_KEY,
  readLatestReport,
  RESPONSE_TIMEOUT_MS,
  WAITING_POLL_PREFIX,
} from "./status_poll.ts";
import { runTask, type TaskContext } from "../core/task_runner.ts";
import { setAlone } from "../state/alone_marker.ts";

const POLL_RESULT_KEY = jsonKey<PollResult>("poll.result", { call: "", nodes: [] });
/** The result of a poll whose ID has this prefix is stored in the registry for other nodes to reuse. */
const SHARED_POLL_PREFIX = "told-";
/** How long to wait for the result of a shared poll that another node started. */
const RESULT_TIMEOUT_MS = RESPONSE_TIMEOUT_MS + 1_000;
const RESULT_CHECK_INTERVAL_MS = 100;
/** `listNodesCached` reuses a shared result up to this age. */
const MAX_RESULT_AGE_MS = 10_000;

/** A node's report, with its state and replication lag. */
export interface ListedNode extends Omit<NodeReport, "call" | "reached" | "durable"> {
  /** "silent" means that the node did not respond: it has crashed or cannot reach the broker. */
  readonly state: "runs" | "stopped" | "silent";
  /** The number of stream messages that the node has not applied, and the age of the oldest. */
  readonly behind: { readonly messages: number; readonly seconds: number };
}

/** The result of a status poll, as stored in the registry. `call` is the poll ID. */
interface PollResult {
  readonly call: string;
  readonly nodes: readonly ListedNode[];
}

/**
 * Polls all nodes and returns them sorted by name.
 * @param isWaiting asks the nodes for the commits that they postpone, because the caller waits for their cursors
 */
export async function listNodes(
  broker: Pick<Broker, "registry" | "streams">,
  runtime: Pick<Runtime, "clock" | "random">,
  signal: AbortSignal,
  isWaiting = false,
): Promise<readonly ListedNode[]> {
  const call = (isWaiting ? WAITING_POLL_PREFIX : "") + newPollId(runtime);
  return (await pollNodes(broker, call, runtime, signal)).nodes;
}

async function pollNodes(
  { registry, streams }: Pick<Broker, "registry" | "streams">,
  call: string,
  { clock }: Pick<Runtime, "clock">,
  signal: AbortSignal,
): Promise<PollResult> {
  const [nodes, states] = await Promise.all([
    collectReports(registry, call, clock, signal),
    Promise.all(streams.map((stream) => stream.state())),
  ]);
  const lag = new LagCalculator(streams, states);
  const byName = nodes.toSorted((a, b) => a.name < b.name ? -1 : 1);
  const listed = await Promise.all(
    byName.map(async ({ call: respondedTo, reached, durable: _, ...node }): Promise<ListedNode> => ({
      ...node,
      state: respondedTo === call ? "runs" : respondedTo === null ? "stopped" : "silent",
      behind: await lag.computeLag(reached ?? node.cursors),
    })),
  );
  return { call, nodes: listed };
}

/**
 * Like `listNodes`, but reuses the result of a recent poll by any node. Frequent callers should use this function,
 * because each poll causes work on every node.
 * @param ownId the calling node. A result's age is taken from this node's report, because other clocks may differ.
 */
export async function listNodesCached(
  broker: Pick<Broker, "registry" | "streams">,
  ownId: string,
  runtime: Pick<Runtime, "clock" | "random">,
  signal: AbortSignal,
): Promise<readonly ListedNode[]> {
  const { clock } = runtime;
  const { registry } = broker;
  const isRecent = ({ time }: NodeReport | ListedNode, ms: number) => Math.abs(msSince(time)) < ms;
  for (
    const deadline = clock.now() + RESULT_TIMEOUT_MS;
    clock.now() < deadline;
    await clock.sleep(RESULT_CHECK_INTERVAL_MS, signal)
  ) {
    const last = await POLL_RESULT_KEY.get(registry);
    const ownEntry = last.nodes.find(({ id }) => id === ownId);
    // This node is running, so a result that says otherwise is outdated.
    if (ownEntry?.state === "runs" && isRecent(ownEntry, MAX_RESULT_AGE_MS)) return last.nodes;
    const ownReport = await readLatestReport(registry, ownId);
    // Another node may have just started a shared poll. If so, wait for its result.
    const isPollInProgress = ownReport?.call?.startsWith(SHARED_POLL_PREFIX) && ownReport.call !== last.call &&
      isRecent(ownReport, RESULT_TIMEOUT_MS);
    if (!isPollInProgress) break;
  }
  const result = await pollNodes(broker, SHARED_POLL_PREFIX + newPollId(runtime), runtime, signal);
  await POLL_RESULT_KEY.set(registry, result);
  return result.nodes;
}

/** Computes replication lag. Nodes with the same cursor share one request to the stream. */
class LagCalculator {
  private readonly nextMessages = new Map<string, Promise<MessageIdentity | undefined>>();

  constructor(private readonly streams: readonly ChangeStream[], private readonly states: readonly StreamState[]) {}

  async computeLag(cursors: readonly number[]): Promise<ListedNode["behind"]> {
    const shards = await Promise.all(
      this.states.map((state, shard) => this.computeShardLag(shard, state, cursors[shard] ?? 0)),
    );
    return {
      messages: shards.reduce((sum, { messages }) => sum + messages, 0),
      seconds: Math.max(0, ...shards.map(({ seconds }) => seconds)),
    };
  }

  private async computeShardLag(shard: number, { firstSequence, lastSequence }: StreamState, cursor: number) {
    if (cursor >= lastSequence) return { messages: 0, seconds: 0 };
    const sequence = Math.max(cursor + 1, firstSequence);
    const cacheKey = `${shard} ${sequence}`;
    const nextMessage = this.nextMessages.get(cacheKey) ?? this.streams[shard]!.identity(sequence);
    this.nextMessages.set(cacheKey, nextMessage);
    // The broker's clock may be ahead of the local clock.
    const ms = Math.max(0, Date.now() - ((await nextMessage)?.time ?? Infinity));
    return { messages: lastSequence - cursor, seconds: Math.round(ms / 1_000) };
  }
}

function newPollId({ random }: Pick<Runtime, "random">): string {
  return bytesToHex(random.bytes(8));
}

/** Returns a description of each node that is stopped, unresponsive, blocked, or has not reached `sequences`. */
export async function describeLaggingNodes(
  { registry }: Pick<Broker, "registry">,
  sequences: readonly number[],
  runtime: Pick<Runtime, "clock" | "random">,
  signal: AbortSignal,
): Promise<string[]> {
  const call = WAITING_POLL_PREFIX + newPollId(runtime);
  const nodes = await collectReports(registry, call, runtime.clock, signal);
  return nodes.flatMap(
    ({ id, mainNode, name, call: respondedTo, cursors, stops, time, unwrittenFiles, incomplete }) => {
      if (respondedTo !== call) {
        const isReinstalled = nodes.some((other) => other.name === name && other.call === call);
        const subject = isReinstalled ? `an earlier node at ${name}` : name;
        const remedy = `if it will not return, run \`marmot forget DATABASE ${
          (mainNode ?? id).slice(0, SHORT_ID_LENGTH)
        }\``;
        return [
          `${subject} ${respondedTo === null ? "has been stopped" : "has not responded"} since ${time} (${remedy})`,
        ];
      }
      if (stops.length > 0) return [`${name} is blocked: ${stops[0]}`];
      if (incomplete) return [`${name} is repairing table ${incomplete[0]}`];
      if (unwrittenFiles) return [`${name} has ${formatCount(unwrittenFiles, "file")} left to write`];
      const hasReached = sequences.every((sequence, shard) => sequence <= (cursors[shard] ?? 0));
      return hasReached ? [] : [`${name} is behind`];
    },
  );
}

/** Returns every node's directory entry, without polling. Its version and features are current, but not its status. */
export function readNodeReports(registry: Registry): Promise<readonly NodeReport[]> {
  return NODES_KEY.get(registry);
}

/** Returns the names of all nodes except the one named `ownName`. */
export async function listPeerNames(registry: Registry, ownName: string): Promise<string[]> {
  const nodes = await NODES_KEY.get(registry);
  return nodes.map(({ name }) => name).filter((name) => name !== ownName);
}

/** Records in the data directory and in the database whether the node is the only one, until the signal is aborted. */
export async function markIfAlone(
  registry: Registry,
  node: { id: string; dbPath: string; recordPeers(exist: boolean): Promise<void> },
  context: TaskContext,
): Promise<void> {
  if (!supportsWatch(registry)) return;
  const run = async () => {
    const isAlone = (await NODES_KEY.get(registry)).every(({ id }) => id === node.id);
    setAlone(`${node.dbPath}-marmot`, isAlone);
    await node.recordPeers(!isAlone);
  };
  await runTask({ name: "count the nodes", wakeOn: [NODES_KEY.writes(registry)], run }, context);
}

/** Removes nodes from the directory. */
export async function removeFromDirectory(registry: Registry, ids: readonly string[]): Promise<void> {
  await NODES_KEY.update(registry, (nodes) => nodes.filter(({ id }) => !ids.includes(id)));
  await Promise.all(ids.map((id) => deleteReport(registry, id)));
}

/** Removes a node, unless all of its successors have left. Nodes that leave together would rely on each other. */
export async function leaveDirectory(
  registry: Registry,
  ownId: string,
  successors: readonly string[],
): Promise<boolean> {
  const remaining = await NODES_KEY.update(
    registry,
    (nodes) => nodes.some(({ id }) => successors.includes(id)) ? nodes.filter(({ id }) => id !== ownId) : undefined,
  );
  if (remaining.some(({ id }) => id === ownId)) return false;
  await deleteReport(registry, ownId);
  return true;
}
