/**
 * `marmot nodes`: lists the cluster's nodes and their state. Also has helpers for other commands that use the broker.
 */
import { errors } from "@nats-io/transport-node";
import type { Broker } from "../../core/broker_interface.ts";
import type { EffectiveConfig } from "../../config/effective.ts";
import { BrokerUnreachableError, EXIT, MarmotError } from "../../core/errors.ts";
import { alignColumns } from "../../core/format.ts";
import { type ListedNode, listNodes } from "../../cluster/node_directory.ts";
import type { Runtime } from "../../core/runtime_interface.ts";
import { retryBroker } from "../../core/retry.ts";
import { readLastSnapshot, type SnapshotSummary } from "../../backup/snapshot/scheduler.ts";
import { readManifests } from "../../backup/snapshot/manifest.ts";
import { listBrokers, type ListedBroker } from "./nodes_brokers.ts";
import { connectNodeBroker } from "./connect.ts";

/** The number of leading digits of an ID that are displayed, which is enough to identify a node. */
export const SHORT_ID_LENGTH = 8;
/** The location reported for snapshots that are kept in the broker. It is part of the JSON output. */
const BROKER_STORE_NAME = "the cluster's broker";

/** The dependencies of a command that operates on a node's cluster. */
export interface CommandContext {
  readonly effective: EffectiveConfig;
  readonly dbPath: string;
  readonly runtime: Runtime;
  readonly signal: AbortSignal;
}

/**
 * Returns the nodes, brokers and latest snapshot as text, or the nodes as JSON if `toJson` is given.
 * @throws MarmotError if the broker cannot be queried
 */
export async function nodes(
  context: CommandContext,
  toJson: ((value: unknown) => string) | undefined,
): Promise<string> {
  const [listed, snapshots] = await withBroker(context, (broker) =>
    Promise.all([
      listNodes(broker, context.runtime, context.signal),
      listKnownSnapshots(broker, context.signal),
    ]));
  const shown = listed.map((node): NodeWithSnapshot => {
    const last = snapshots.findLast((entry) => entry.node === node.id);
    return last === undefined ? node : { ...node, snapshot: last.time, snapshotStore: last.store };
  });
  const brokers = await listBrokers(context.dbPath);
  if (toJson === undefined) {
    return [
      formatNodeTable(shown),
      ...brokers ? [formatBrokerTable(brokers, shown)] : [],
      describeLatestSnapshot(snapshots),
    ].join("\n\n");
  }
  return toJson(shown.map(({ server, ...node }) => {
    const broker = brokers?.find(({ name }) => name === server);
    return broker === undefined ? node : { ...node, broker };
  }));
}

function describeLatestSnapshot(snapshots: readonly SnapshotSummary[]): string {
  const newest = snapshots.at(-1);
  if (newest === undefined) return "No snapshot has been taken yet.";
  return `The latest snapshot was taken at ${newest.time} and is stored in ${newest.store}.`;
}

/**
 * Finds the node that an operator named.
 * @param name A prefix of the node's ID, or its host and database path.
 * @param operation The operation to name in the error message.
 * @throws MarmotError (usage) unless exactly one node matches
 */
export function findNodeByName(name: string, nodes: readonly ListedNode[], operation: string): ListedNode {
  const matches = nodes.filter((node) => node.id.startsWith(name) || node.name === name);
  const [node] = matches;
  if (node !== undefined && matches.length === 1) return node;
  const reason = node === undefined ? "there is no such node" : "more than one node matches";
  throw new MarmotError(`Cannot ${operation}: ${reason}. Run \`marmot nodes\` to list the nodes.`, EXIT.usage);
}

/**
 * Connects to the node's broker, runs `action` and closes the connection.
 * @param connectTimeoutMs How long to retry an unreachable broker, for example during a leader election.
 */
export async function withBroker<T>(
  { effective, dbPath, runtime: { clock }, signal }: CommandContext,
  action: (broker: Broker) => Promise<T>,
  connectTimeoutMs = 0,
): Promise<T> {
  const connect = () => connectNodeBroker(effective, dbPath, signal);
  // Retry once after a timeout. On a busy machine, a broker that is reloading its configuration responds late.
  const broker = await retryBroker(connect, clock, signal, connectTimeoutMs).catch((error) =>
    error instanceof BrokerUnreachableError && error.cause instanceof errors.TimeoutError
      ? connect()
      : Promise.reject(error)
  );
  if (broker === undefined) {
    throw new MarmotError(`Cannot query the cluster: Marmot has never run on ${dbPath}. Start it first.`, EXIT.usage);
  }
  try {
    return await action(broker);
  } finally {
    await broker.close();
  }
}

/** Lists the snapshots kept in the broker and the latest one that the registry records for the store, oldest first. */
async function listKnownSnapshots(
  { registry, newest }: Broker,
  signal: AbortSignal,
): Promise<readonly SnapshotSummary[]> {
  const { manifests } = newest === undefined ? { manifests: [] } : await readManifests(newest, signal);
  const inBroker = manifests.map(({ node, time }) => ({ node, time, store: BROKER_STORE_NAME }));
  const stored = await readLastSnapshot(registry);
  return [...inBroker, ...stored === undefined ? [] : [stored]].sort((entry, other) =>
    entry.time < other.time ? -1 : 1
  );
}

/** A node with the time and location of its latest available snapshot. */
type NodeWithSnapshot = ListedNode & { readonly snapshot?: string; readonly snapshotStore?: string };

function formatNodeTable(nodes: readonly NodeWithSnapshot[]): string {
  if (nodes.length === 0) return "No node has joined the cluster yet.";
  const commonSchema =
    nodes.map(({ schema }) => schema).toSorted((a, b) =>
      countNodesWithSchema(nodes, b) - countNodesWithSchema(nodes, a)
    )[0];
  const rows = nodes.map((
    { id, name, version, state, time, behind: { messages, seconds }, pending, schema, snapshot },
  ) => [
    id.slice(0, SHORT_ID_LENGTH),
    name,
    version,
    state === "runs" ? state : `${state} since ${time}`,
    messages === 0 ? "no" : `${messages} ${messages === 1 ? "message" : "messages"}, ${seconds} s`,
    String(pending),
    schema === commonSchema ? "same" : "differs",
    snapshot ?? "",
  ]);
  const header = ["node", "location", "version", "state", "behind", "pending", "schema", "snapshot"];
  const lines = alignColumns([header, ...rows]);
  const stops = nodes.flatMap(({ id, stops }) =>
    stops.map((reason) => `${id.slice(0, SHORT_ID_LENGTH)} is stalled: ${reason}`)
  );
  return [...lines, ...stops].join("\n");
}

function formatBrokerTable(brokers: readonly ListedBroker[], nodes: readonly ListedNode[]): string {
  const rows = brokers.map(({ name, state, leads, replicas }) => {
    const states = Object.values(replicas);
    const behind = states.filter((replica) => replica === "behind").length;
    const replicaSummary = state === "away" ? "unknown" : behind === 0 ? "complete" : `${behind} behind`;
    const node = nodes.find(({ server }) => server === name);
    return [
      name,
      node?.id.slice(0, SHORT_ID_LENGTH) ?? "",
      state,
      String(leads.length),
      String(states.length),
      replicaSummary,
    ];
  });
  return alignColumns([["broker", "node", "state", "leads", "streams", "replicas"], ...rows]).join("\n");
}

/**
 * Checks that every node's version supports a feature, before a command enables it for the cluster.
 * @param operation completes "Cannot …"
 * @throws MarmotError (refused)
 */
export async function requireFeature(
  { runtime, signal }: CommandContext,
  broker: Broker,
  feature: string,
  operation: string,
): Promise<void> {
  const nodes = await listNodes(broker, runtime, signal);
  const outdated = nodes.filter(({ features }) => !features?.includes(feature)).map(({ name }) => name);
  if (outdated.length === 0) return;
  throw new MarmotError(
    `Cannot ${operation}: these nodes last ran an older version of Marmot: ${outdated.join(", ")}. ` +
      "Upgrade and start them, or remove them with `marmot forget`.",
    EXIT.refused,
  );
}

function countNodesWithSchema(nodes: readonly ListedNode[], schema: string): number {
  return nodes.filter((node) => node.schema === schema).length;
}
