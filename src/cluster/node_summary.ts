/** Orders and counts the listed nodes, for `marmot nodes` and the dashboard. */
import { formatCount } from "../core/format.ts";
import type { ListedFault } from "./fault_records.ts";
import type { ListedNode } from "./node_directory.ts";
import { SHARED_FAULTS } from "./node_report.ts";

const WORST_FIRST = ["error", "warning", "silent", "stopped", "running", "offline"];

/** "offline" is a device whose absence is normal. */
export function describeState({ state, mayBeOffline }: ListedNode): "running" | "offline" | "stopped" | "silent" {
  return state === "runs" ? "running" : mayBeOffline ? "offline" : state;
}

/** Returns true if the node should be running, but is not. */
export function isMissing({ state, mayBeOffline }: ListedNode): boolean {
  return state !== "runs" && !mayBeOffline;
}

/** Leaves out the cluster's faults, which healthy nodes report too. */
export function listOwnFaults({ faults = [] }: ListedNode): ListedFault[] {
  return faults.filter(({ code }) => !SHARED_FAULTS.includes(code));
}

/** Lists each of the cluster's faults once, with the names of the nodes that report it. */
export function listClusterFaults(nodes: readonly ListedNode[]): { fault: ListedFault; reporters: string[] }[] {
  const reports = nodes.flatMap(({ name, faults = [] }) =>
    faults.filter(({ code }) => SHARED_FAULTS.includes(code)).map((fault) => ({ name, fault }))
  );
  const groups = Map.groupBy(reports, ({ fault: { code, cause } }) => `${code} ${cause}`);
  return [...groups.values()].map((group) => ({ fault: group[0]!.fault, reporters: group.map(({ name }) => name) }));
}

/** Returns true if the node is running and reports an error of its own. */
export function isFaulty(node: ListedNode): boolean {
  return node.state === "runs" && listOwnFaults(node)[0]?.severity === "error";
}

export function sortWorstFirst<T extends ListedNode>(nodes: readonly T[]): T[] {
  const rank = (node: ListedNode) => WORST_FIRST.indexOf(listOwnFaults(node)[0]?.severity ?? describeState(node));
  const byName = nodes.toSorted((a, b) => a.name.localeCompare(b.name, "en", { numeric: true }));
  return byName.sort((a, b) => rank(a) - rank(b) || Number(!!a.device) - Number(!!b.device));
}

export function formatTotals(nodes: readonly ListedNode[]): string {
  const groups = Map.groupBy<string, ListedNode>(nodes, describeState);
  const states = WORST_FIRST.flatMap((state) => groups.has(state) ? `${groups.get(state)!.length} ${state}` : []);
  const faulty = nodes.filter((node) => listOwnFaults(node).length > 0).length;
  const shared = new Set(listClusterFaults(nodes).map(({ fault }) => fault.code)).size;
  const faults = [
    ...faulty > 0 ? [`${faulty} with faults`] : [],
    ...shared > 0 ? [`the cluster has ${formatCount(shared, "fault")}`] : [],
  ];
  // The faults of a missing node are unknown.
  if (faults.length === 0 && !nodes.some(isMissing)) faults.push("none with faults");
  return [`${formatCount(nodes.length, "node")}: ${states.join(", ")}`, ...faults].join("; ");
}
