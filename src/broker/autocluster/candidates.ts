/** Contacts the gateways of broker candidates to probe them, deliver the cluster secret and query their cluster. */
import { setTimeout as sleep } from "node:timers/promises";
import { fetchClusterReport, probeGateway, sendClusterSecret } from "../gateway/client.ts";
import { createKeyProof } from "../gateway/key_proof.ts";
import type { BrokerCandidate, ClusterPlan, ClusterPlanStore } from "../server/cluster_topology.ts";

const DELIVERY_RETRY_MS = 500;
/** Kept short, because startup waits for these queries. */
const QUERY_TIMEOUT_MS = 2_000;

/** Sends the cluster secret until the candidate accepts it. A candidate rejects it until it has seen the plan. */
export async function deliverClusterSecret(
  { addresses, authority }: BrokerCandidate,
  secret: string,
  signal: AbortSignal,
): Promise<void> {
  while (!await sendClusterSecret(addresses, authority, secret)) await sleep(DELIVERY_RETRY_MS, undefined, { signal });
}

export async function isCandidateReachable(candidate: BrokerCandidate): Promise<boolean> {
  return (await findReachableAddresses(candidate)).length > 0;
}

export async function findReachableAddresses({ addresses, authority }: BrokerCandidate): Promise<string[]> {
  const isReachable = await Promise.all(addresses.map((address) => probeGateway(address, authority)));
  return addresses.filter((_, index) => isReachable[index]);
}

/** A candidate's report that this node is a member of its cluster. */
export interface MembershipReport {
  /** The node that sent the report. */
  readonly candidate: BrokerCandidate;
  /** See `GatewayClusterReport`. */
  readonly rejoinState: unknown;
}

/**
 * Queries the known candidates for a cluster that includes this node. The node has no record of such a cluster if its
 * machine was restored to an earlier state.
 * @param key this node's public nkey
 * @param seed the nkey seed of that key
 */
export async function findMembershipReport(
  plans: ClusterPlanStore,
  key: string,
  seed: string,
): Promise<{ readonly report: MembershipReport | undefined; readonly isAnyReachable: boolean }> {
  const signal = AbortSignal.timeout(QUERY_TIMEOUT_MS);
  let isAnyReachable = false;
  const queries = plans.candidates.flatMap((candidate) =>
    candidate.addresses.map(async (address): Promise<MembershipReport | undefined> => {
      const proof = createKeyProof(seed, candidate.authority);
      const { isReachable, sharedClusterId: id, rejoinState } = await fetchClusterReport(address, candidate.authority, {
        key,
        proof,
      }, signal);
      isAnyReachable ||= isReachable;
      return id === undefined || plans.leftClusterIds.includes(id) ? undefined : { candidate, rejoinState };
    })
  );
  const found = (await Promise.all(queries)).filter((result) => result !== undefined);
  // Prefer a report that includes the rejoin state.
  return {
    report: found.find(({ rejoinState }) => rejoinState !== undefined && rejoinState !== null) ?? found[0],
    isAnyReachable,
  };
}

/**
 * Returns the other members whose gateways respond, and the one that has taken over the cluster without this node.
 * @param key this node's public nkey
 * @param locate returns the addresses at which to try a member's gateway
 */
export async function queryOtherMembers(
  { id, members }: ClusterPlan,
  key: string,
  locate: (member: BrokerCandidate) => readonly string[],
): Promise<{ readonly reachable: ReadonlySet<BrokerCandidate>; readonly successor: BrokerCandidate | undefined }> {
  const signal = AbortSignal.timeout(QUERY_TIMEOUT_MS);
  const queries = members.filter((member) => member.key !== key).flatMap((member) =>
    locate(member).map(async (address) => ({
      member,
      ...await fetchClusterReport(address, member.authority, { key }, signal),
    }))
  );
  const reports = await Promise.all(queries);
  return {
    reachable: new Set(reports.filter(({ isReachable }) => isReachable).map(({ member }) => member)),
    successor: reports.find(({ takenOverClusterIds }) => takenOverClusterIds.includes(id))?.member,
  };
}
