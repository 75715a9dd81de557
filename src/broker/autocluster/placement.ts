/** Decides which nodes get a broker, and which one keeps its broker when a departure shrinks the cluster. */
import { type BrokerCandidate, type BrokerTopology, compareDurability } from "../server/cluster_topology.ts";
import type { ClusterView } from "../server/cluster_view.ts";
import { isCandidateReachable } from "./candidates.ts";

type Membership = Pick<ClusterView, "peers" | "running">;

/**
 * Returns false if a candidate would give ephemeral nodes a majority that they lack so far. They tend to stop together,
 * and would take the quorum from the permanent nodes.
 * @param kept the current and chosen members that will run beside the candidate
 */
export function mayRunBroker(
  candidate: BrokerCandidate,
  current: readonly BrokerCandidate[],
  kept: readonly BrokerCandidate[],
  size: number,
): boolean {
  const count = (nodes: readonly BrokerCandidate[]) => nodes.filter(({ isEphemeral }) => isEphemeral).length;
  return !candidate.isEphemeral || count(current) > current.length / 2 || count([...kept, candidate]) < size / 2;
}

/** Returns up to `count` reachable candidates whose brokers may be added to a ready cluster. */
export async function findSpares(
  topology: BrokerTopology,
  view: Membership,
  count: number,
  probe: (candidate: BrokerCandidate) => Promise<boolean> = isCandidateReachable,
): Promise<BrokerCandidate[]> {
  const { cluster, offers, servers, size } = topology;
  const isMember = ({ key }: BrokerCandidate) => cluster!.members.some((member) => member.key === key);
  const isSuccessor = (offer: BrokerCandidate) => cluster!.members.some((member) => hasSameAddresses(member, offer));
  // Prefer a candidate that a leader has already added to the plan, and then one that has taken a member's place.
  const preferred = offers.filter(({ key }) => !view.peers.includes(servers[key] ?? ""))
    .sort((a, b) =>
      Number(isMember(b)) - Number(isMember(a)) || compareDurability(a, b) ||
      Number(isSuccessor(b)) - Number(isSuccessor(a))
    );
  // Vanished machines are slow to fail, so all are probed at once.
  const probes = preferred.map(probe);
  const spares: BrokerCandidate[] = [];
  for (const [index, candidate] of preferred.entries()) {
    const kept = [...listStaying(topology, view), ...spares];
    const isAllowed = isMember(candidate) || mayRunBroker(candidate, cluster!.members, kept, size);
    if (spares.length < count && isAllowed && await probes[index]) spares.push(candidate);
  }
  return spares;
}

export function hasSameAddresses(a: BrokerCandidate, b: BrokerCandidate): boolean {
  return a.addresses.length > 0 && a.addresses.join() === b.addresses.join();
}

/**
 * Returns the server name of an offline broker at whose addresses another node now responds, with its own certificate.
 * That broker is not just restarting. Its node remains a member, and continues without a broker if it returns.
 */
export async function findDisplacedBroker(
  { cluster, offers, servers }: BrokerTopology,
  { peers, running }: Membership,
  probe: (candidate: BrokerCandidate) => Promise<boolean> = isCandidateReachable,
): Promise<string | undefined> {
  const nodes = new Map([...cluster!.members, ...offers].map((node) => [node.key, node]));
  for (const member of cluster!.members) {
    const server = servers[member.key] ?? "";
    if (!peers.includes(server) || running.includes(server)) continue;
    const others = [...nodes.values()].filter((node) => node.key !== member.key && hasSameAddresses(node, member));
    // If several respond, the addresses are a name that they share.
    if ((await Promise.all(others.map((node) => probe(node)))).filter(Boolean).length === 1) return server;
  }
  return undefined;
}

/**
 * Returns the member that is to run the only broker, if any can. A seed cannot continue as a client, so it keeps its
 * broker unless it is leaving. A permanent one is waited for, because it may only be restarting.
 */
export function chooseSoleBroker(topology: BrokerTopology, view: Membership): BrokerCandidate | undefined {
  const [seed, staying] = [topology.cluster!.members[0]!, listStaying(topology, view)];
  if (staying.includes(seed)) return seed;
  const isAnyOffline = view.peers.some((name) => !view.running.includes(name));
  if (isAnyOffline && !seed.isEphemeral && !topology.leaving?.includes(seed.key)) return undefined;
  return staying.toSorted(compareDurability)[0];
}

function listStaying(
  { cluster, servers, leaving = [] }: BrokerTopology,
  { peers, running }: Membership,
): BrokerCandidate[] {
  const online = peers.filter((name) => running.includes(name));
  return cluster!.members.filter(({ key }) => !leaving.includes(key) && online.includes(servers[key] ?? ""));
}
