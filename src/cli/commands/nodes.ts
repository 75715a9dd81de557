/** `marmot nodes`: lists the cluster's nodes and their state. */
import type { Broker } from "../../core/broker_interface.ts";
import { alignColumns, formatCommand, formatCount, joinLines, SHORT_ID_LENGTH } from "../../core/format.ts";
import { formatClearCommand, type ListedFault, readRecordedFaults } from "../../cluster/fault_records.ts";
import { type ListedNode, listNodes } from "../../cluster/node_directory.ts";
import {
  describeState,
  formatTotals,
  isFaulty,
  isMissing,
  listClusterFaults,
  listOwnFaults,
  sortWorstFirst,
} from "../../cluster/node_summary.ts";
import { listVanished, type VanishedNode } from "../../cluster/vanished_nodes.ts";
import { readLastSnapshot, type SnapshotSummary } from "../../snapshot/scheduler.ts";
import { readLastCachedSnapshot } from "../../snapshot/broker_cache_scheduler.ts";
import { formatFault } from "../../state/faults.ts";
import { listBrokers, type ListedBroker } from "./nodes_brokers.ts";
import { withBroker } from "./connect.ts";
import type { CommandContext } from "./context.ts";
import type { Report } from "./output.ts";
import { listUnlistedMembers, type UnlistedMember } from "../../broker/gateway/unlisted_members.ts";
import { may } from "../../core/roles.ts";

/** The location reported for snapshots that are kept in the broker. It is part of the JSON output. */
const BROKER_STORE_NAME = "the cluster's broker";

/**
 * Reports the nodes, the brokers and the latest snapshot.
 * @throws MarmotError if the broker cannot be queried
 */
export async function nodes(
  context: CommandContext,
): Promise<Report> {
  const [listed, snapshots, vanished, recorded, unlisted] = await withBroker(context, async (broker) => {
    const [listed, snapshots, recorded] = await Promise.all([
      listNodes(broker, context.runtime, context.signal),
      listKnownSnapshots(broker, context.signal),
      readRecordedFaults(broker.registry),
    ]);
    const { registry } = broker;
    const unlisted = may(registry.restriction, "manage the cluster") ? await listUnlistedMembers(registry, listed) : [];
    return [listed, snapshots, await listVanished(registry, listed), recorded, unlisted] as const;
  });
  const shown = listed.map((node): NodeWithSnapshot => {
    const last = snapshots.findLast((entry) => entry.node === node.id);
    return last === undefined ? node : { ...node, snapshot: last.time, snapshotStore: last.store };
  });
  const brokers = await listBrokers(context.dbPath);
  // A node that has left, or has a new ID, can leave faults behind.
  const leftBehind = [...recorded].filter(([id]) => !listed.some((node) => node.id === id)).flatMap(([id, faults]) =>
    faults.flatMap((fault) =>
      describeFault(fault, `on the former node ${id.slice(0, SHORT_ID_LENGTH)}`, context.dbPath)
    )
  );
  const text = [
    formatNodeTable(shown, context.dbPath),
    ...leftBehind.length > 0 ? [joinLines(leftBehind)] : [],
    ...brokers ? [formatBrokerTable(brokers, shown)] : [],
    ...vanished.length > 0 ? [describeVanished(vanished, context.dbPath)] : [],
    ...unlisted.length > 0 ? [describeUnlisted(unlisted, context.dbPath)] : [],
    describeLatestSnapshot(snapshots),
  ].join("\n\n");
  const json = shown.map(({ server, ...node }) => {
    const broker = brokers?.find(({ name }) => name === server);
    return broker === undefined ? node : { ...node, broker };
  });
  return { text, json };
}

/** Translates a state of the JSON output for the text output. */
export function formatState(state: ListedNode["state"] | ListedBroker["state"]): string {
  return state === "runs" ? "running" : state;
}

function describeAccess(dbPath: string): string {
  return `keep their access until \`${formatCommand("forget", dbPath)} NODE\``;
}

function describeVanished(nodes: readonly VanishedNode[], dbPath: string): string {
  const rows = alignColumns(nodes.map(({ id, name }) => [id.slice(0, SHORT_ID_LENGTH), name]));
  return [`These ephemeral nodes have vanished, and ${describeAccess(dbPath)}:`, ...rows].join("\n");
}

function describeUnlisted(nodes: readonly UnlistedMember[], dbPath: string): string {
  const rows = alignColumns(nodes.map(({ id, name, role, time }) => [id.slice(0, SHORT_ID_LENGTH), name, role, time]));
  return [`These nodes have joined but never reported, and ${describeAccess(dbPath)}:`, ...rows].join(
    "\n",
  );
}

function describeLatestSnapshot(snapshots: readonly SnapshotSummary[]): string {
  const newest = snapshots.at(-1);
  if (newest === undefined) return "No snapshot has been taken yet.";
  return `The latest snapshot was taken at ${newest.time} and is stored in ${newest.store}.`;
}

/** Lists the latest snapshots in the broker and in the store, oldest first. */
async function listKnownSnapshots(broker: Broker, signal: AbortSignal): Promise<readonly SnapshotSummary[]> {
  const [cached, stored] = await Promise.all([
    readLastCachedSnapshot(broker, signal),
    readLastSnapshot(broker.registry),
  ]);
  const inBroker = cached === undefined ? [] : [{ ...cached, store: BROKER_STORE_NAME }];
  return [...inBroker, ...stored === undefined ? [] : [stored]].sort((entry, other) =>
    entry.time < other.time ? -1 : 1
  );
}

/** A node with the time and location of its latest available snapshot. */
type NodeWithSnapshot = ListedNode & { readonly snapshot?: string; readonly snapshotStore?: string };

function describeFault(fault: ListedFault, place: string, dbPath: string): string[] {
  return [
    `${fault.severity} ${fault.code} ${place}, ${formatFault(fault)}`,
    `  ${fault.remedy}`,
    ...fault.id === undefined
      ? []
      : [`  If the fault remains afterwards, clear it: ${formatClearCommand(fault, dbPath)}`],
  ];
}

/** Names the missing nodes first, because they explain most of what the others report. */
function formatVerdict(sorted: readonly ListedNode[], dbPath: string): string[] {
  const missing = sorted.filter(isMissing).map(({ name, state, lastContact = "unknown" }) =>
    `Missing: ${name} ${state === "stopped" ? "has been stopped" : "does not respond"} (last contact ${lastContact})`
  );
  const own = sorted.flatMap((node) =>
    listOwnFaults(node).flatMap((fault) => describeFault(fault, `on ${node.name}`, dbPath))
  );
  const shared = listClusterFaults(sorted).flatMap(({ fault, reporters: [first, ...others] }) => {
    const more = others.length === 0 ? "" : ` and ${others.length} more`;
    return describeFault(fault, `in the cluster (reported by ${first}${more})`, dbPath);
  });
  return [...missing, formatTotals(sorted), ...own, ...shared];
}

function formatNodeTable(nodes: readonly NodeWithSnapshot[], dbPath: string): string {
  if (nodes.length === 0) return "No node has joined the cluster yet.";
  const commonSchema = findCommonSchema(nodes);
  const sorted = sortWorstFirst(nodes);
  const hasRoles = nodes.some(({ role }) => role !== undefined);
  const rows = sorted.map((node) => {
    const { id, name, version, state, lastContact = "unknown", behind, pending, schema, snapshot = "", stops } = node;
    const running = stops.length > 0 ? "stalled" : isFaulty(node) ? "faulty" : "running";
    const lag = `${formatCount(behind.messages, "message")}, ${behind.seconds} s`;
    return [
      id.slice(0, SHORT_ID_LENGTH),
      name,
      ...hasRoles ? [node.role ?? "full"] : [],
      version,
      state === "runs" ? running : `${describeState(node)}, last contact ${lastContact}`,
      behind.messages > 0 ? lag : stops.length > 0 ? "unknown" : "0",
      state === "runs" ? String(pending) : "unknown",
      schema === commonSchema ? "equal" : "different",
      snapshot,
    ];
  });
  const header = [
    "node",
    "location",
    ...hasRoles ? ["role"] : [],
    "version",
    "state",
    "behind",
    "pending",
    "schema",
    "snapshot",
  ];
  return joinLines([...formatVerdict(sorted, dbPath), "", ...alignColumns([header, ...rows])]);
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
      formatState(state),
      String(leads.length),
      String(states.length),
      replicaSummary,
    ];
  });
  return alignColumns([["broker", "node", "state", "leads", "streams", "replicas"], ...rows]).join("\n");
}

/** Returns the schema that most nodes have. */
export function findCommonSchema(nodes: readonly ListedNode[]): string | undefined {
  const count = (schema: string) => nodes.filter((node) => node.schema === schema).length;
  return nodes.map(({ schema }) => schema).toSorted((a, b) => count(b) - count(a))[0];
}
