/**
 * Recovers a seed node that was restored to a state from before its broker joined a cluster. No other node would see
 * the changes that its standalone broker accepted. The seed therefore fetches the plan from another member and rejoins
 * with an empty store, like a broker that has lost its disk.
 */
import { copyFile, readFile } from "node:fs/promises";
import { join } from "node:path";
import * as v from "valibot";
import type { Registry } from "../../core/broker_interface.ts";
import { ClusterAwaitedError } from "../../core/errors.ts";
import type { Log } from "../../core/runtime_interface.ts";
import { DoorFolder } from "../gateway/store.ts";
import { brokerFiles, makeFolders, publicKeyOf, writeState } from "../server/files.ts";
import { findSuccessor } from "./candidates.ts";
import {
  BROKERS_KEY,
  type BrokersFact,
  type ClusterPlan,
  clusterSchema,
  PlanFolder,
  readFact,
} from "../server/cluster_topology.ts";
import { CLUSTER_SIZE } from "../../nats/replica_count.ts";

const partSchema = v.object({
  plan: clusterSchema,
  secret: v.string(),
  /** The public nkeys of the nodes that joined through the rejoining node's gateway. */
  admitted: v.array(v.string()),
  /** The nats-server name of the rejoining node's broker. */
  server: v.optional(v.string()),
});

/** The state that a node needs to rejoin its cluster. It is sent as JSON in the join protocol. */
export type Part = v.InferOutput<typeof partSchema>;

/**
 * Returns the rejoin state for a member. It includes the cluster secret, so the caller must have verified the member's
 * key. Returns undefined if the node is not a member of a ready cluster or this node lacks the secret.
 */
export async function recall(plans: PlanFolder, registry: Registry, key: string): Promise<Part | undefined> {
  const { cluster: plan, admitted, servers } = await readFact(registry);
  if (plan?.ready !== true || !plan.members.some((member) => member.key === key)) return undefined;
  const secret = plans.secret(plan);
  return secret === undefined ? undefined : { plan, secret, admitted: admitted[key] ?? [], server: servers[key] };
}

/** Returns true if a broker's topology is from before the ready plan `localPlan` was created. */
export function isForgotten(known: ClusterPlan, { cluster, single, over }: BrokersFact): boolean {
  return cluster === undefined && !single && over?.ids.includes(known.id) !== true;
}

/** Returns the gateway addresses of all members except the one that has the given address. */
export function otherDoors({ members }: ClusterPlan, address: string): string[] {
  return members.flatMap(({ addresses }) => addresses.includes(address) ? [] : addresses);
}

/** Returns the other members' gateway addresses if the broker at `address` predates this node's cluster. */
export async function findOthers(
  plans: PlanFolder,
  registry: Registry,
  address: string,
): Promise<string[] | undefined> {
  const known = plans.read();
  if (known?.ready !== true) return undefined;
  const fact = await BROKERS_KEY.get(registry);
  return fact !== undefined && isForgotten(known, fact) ? otherDoors(known, address) : undefined;
}

/**
 * Queries the stored candidates for a cluster that includes this node but that it has no record of.
 * @param folder the absolute path of the data directory, `<database>-marmot`
 * @returns the responding node's name and the rejoin state, which is "too old" if that node's version cannot supply it;
 * undefined if no cluster was found
 * @throws ClusterAwaitedError if a cluster exists or probably exists, but the rejoin state is unavailable
 */
export async function findForgotten(
  folder: string,
): Promise<{ readonly by: string; readonly part: Part | "too old" } | undefined> {
  const plans = new PlanFolder(folder);
  const { offers } = plans;
  if (offers.length === 0) return undefined;
  const { credentials } = brokerFiles(folder);
  const key = await publicKeyOf(credentials);
  const { successor, isAnyThere } = await findSuccessor(plans, key, (await readFile(credentials, "utf8")).trim());
  const names = offers.map(({ name }) => name).join(" and ");
  if (successor !== undefined) {
    const { offer, part } = successor;
    if (part === undefined) return { by: offer.name, part: "too old" };
    if (part !== null) return { by: offer.name, part: v.parse(partSchema, part) };
    throw new ClusterAwaitedError(
      `This node was restored to a state from before its broker cluster was created, and ${offer.name} cannot reach ` +
        "a quorum of that cluster. Local writes are captured and queued until it can.",
    );
  }
  // A cluster is unlikely if there were too few candidates, or if an earlier attempt was blocked or undone.
  const isAlone = offers.length < CLUSTER_SIZE - 1 || plans.isSlow || plans.isUnreachable || plans.left.length > 0;
  if (isAnyThere || isAlone) return undefined;
  throw new ClusterAwaitedError(
    `This node may have formed a broker cluster with ${names}, but cannot reach any of them. Local writes are ` +
      "captured and queued until one responds.",
  );
}

/**
 * Stores the rejoin state so that the broker next starts as a cluster member. Can be repeated after an interruption.
 */
export async function comeBack(folder: string, { plan, secret, admitted, server }: Part, log: Log): Promise<void> {
  const plans = new PlanFolder(folder);
  plans.clear();
  const files = brokerFiles(plans.path);
  await makeFolders(plans.path, files);
  if (server !== undefined) writeState(files, { serverName: server, mode: "cluster" });
  // The restored files lack the nodes that this gateway admitted after the backup was taken.
  const names = new Map(plan.members.map((member) => [member.key, member.name]));
  new DoorFolder(folder).keep(admitted.map((key) => [key, names.get(key)]), new Date());
  await copyFile(brokerFiles(folder).credentials, join(plans.path, "credentials"));
  plans.writeSecret(secret);
  plans.write(plan);
  log.warn(
    "node was restored to a state from before its broker cluster was created; rejoining the cluster",
    {
      with: plan.members.slice(1).map(({ name }) => name).join(", "),
    },
  );
}
