/** Contacts the gateways of broker candidates to probe them, deliver the cluster secret and query their cluster. */
import { setTimeout as sleep } from "node:timers/promises";
import { answers, clustersAt, deliver } from "../gateway/client.ts";
import { prove } from "../gateway/key_proof.ts";
import type { ClusterPlan, Offer, PlanFolder } from "../server/cluster_topology.ts";

const GIVE_MS = 500;
/** Kept short, because startup waits for these queries. */
const ASK_MS = 2_000;

/** Sends the cluster secret until the candidate accepts it. A candidate rejects it until it has seen the plan. */
export async function give({ addresses, authority }: Offer, secret: string, signal: AbortSignal): Promise<void> {
  while (!await deliver(addresses, authority, secret)) await sleep(GIVE_MS, undefined, { signal });
}

export async function isReachable({ addresses, authority }: Offer): Promise<boolean> {
  const found = await Promise.all(addresses.map((address) => answers(address, authority)));
  return found.includes(true);
}

/** A candidate's report that this node is a member of its cluster. */
export interface Successor {
  /** The node that sent the report. */
  readonly offer: Offer;
  /** See `GatewayClusterReport`. */
  readonly part: unknown;
}

/**
 * Queries the known candidates for a cluster that includes this node. The node has no record of such a cluster if its
 * machine was restored to an earlier state.
 * @param key this node's public nkey
 * @param seed the nkey seed of that key
 */
export async function findSuccessor(
  plans: PlanFolder,
  key: string,
  seed: string,
): Promise<{ readonly successor: Successor | undefined; readonly isAnyThere: boolean }> {
  const signal = AbortSignal.timeout(ASK_MS);
  let isAnyThere = false;
  const asked = plans.offers.flatMap((offer) =>
    offer.addresses.map(async (address): Promise<Successor | undefined> => {
      const proof = prove(seed, offer.authority);
      const { isThere, shared: id, part } = await clustersAt(address, offer.authority, { key, proof }, signal);
      isAnyThere ||= isThere;
      return id === undefined || plans.left.includes(id) ? undefined : { offer, part };
    })
  );
  const found = (await Promise.all(asked)).filter((one) => one !== undefined);
  // Prefer a report that includes the rejoin state.
  return { successor: found.find(({ part }) => part !== undefined && part !== null) ?? found[0], isAnyThere };
}

/**
 * Returns the member that has taken over the cluster without this node, if any.
 * @param key this node's public nkey
 */
export async function findTaker({ id, members }: ClusterPlan, key: string): Promise<Offer | undefined> {
  const signal = AbortSignal.timeout(ASK_MS);
  const asked = members.filter((member) => member.key !== key).flatMap((member) =>
    member.addresses.map(async (address) => {
      const { over } = await clustersAt(address, member.authority, { key }, signal);
      return over.includes(id) ? member : undefined;
    })
  );
  return (await Promise.all(asked)).find((member) => member !== undefined);
}
