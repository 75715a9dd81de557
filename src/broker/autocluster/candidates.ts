/** The doors of nodes that would run a broker: whether they are reached, and how they get the secret of the cluster. */
import { setTimeout as sleep } from "node:timers/promises";
import { answers, clustersAt, deliver } from "../gateway/client.ts";
import { prove } from "../gateway/key_proof.ts";
import type { ClusterPlan, Offer, PlanFolder } from "../server/cluster_topology.ts";

const GIVE_MS = 500;
/** A start waits for it */
const ASK_MS = 2_000;

/** Until it has it: it may not know of the plan yet. */
export async function give({ addresses, authority }: Offer, secret: string, signal: AbortSignal): Promise<void> {
  while (!await deliver(addresses, authority, secret)) await sleep(GIVE_MS, undefined, { signal });
}

export async function isReachable({ addresses, authority }: Offer): Promise<boolean> {
  const found = await Promise.all(addresses.map((address) => answers(address, authority)));
  return found.includes(true);
}

export interface Successor {
  /** the node that says so */
  readonly offer: Offer;
  /** see ClustersThere */
  readonly part: unknown;
}

/**
 * Whether this node's broker is in a cluster that it knows nothing of: its machine was put back to an earlier state.
 * @param key public nkey of this node
 * @param seed that of the key
 */
export async function findSuccessor(
  plans: PlanFolder,
  key: string,
  seed: string,
): Promise<{ readonly successor: Successor | undefined; readonly isAnyThere: boolean }> {
  const signal = AbortSignal.timeout(ASK_MS);
  let isAnyThere = false;
  const asked = plans.offers.flatMap((offer) =>
    offer.addresses.map(async (address) => {
      const proof = prove(seed, offer.authority);
      const { isThere, shared: id, part } = await clustersAt(address, offer.authority, { key, proof }, signal);
      isAnyThere ||= isThere;
      return id === undefined || plans.left.includes(id) ? undefined : { offer, part };
    })
  );
  const found = (await Promise.all(asked)).filter((one) => one !== undefined);
  // one that can tell more comes first
  return { successor: found.find(({ part }) => part !== undefined && part !== null) ?? found[0], isAnyThere };
}

/**
 * Whether another node has gone on with the cluster alone, since this one was taken for lost.
 * @param key public nkey of this node. @returns the node that says so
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
