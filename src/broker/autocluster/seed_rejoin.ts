/**
 * Recovers a seed node that was restored to a state from before its broker joined a cluster. No other node would see
 * the changes that its standalone broker accepted. The seed therefore fetches the plan from another member and rejoins
 * with an empty store, like a broker that has lost its disk.
 */
import { readFile } from "node:fs/promises";
import * as v from "valibot";
import type { Registry } from "../../core/broker_interface.ts";
import { ClusterNotFormedError, EXIT, MarmotError } from "../../core/errors.ts";
import type { Log } from "../../core/runtime_interface.ts";
import { formatCommandOn } from "../../core/suggested_commands.ts";
import { GatewayStore } from "../gateway/store.ts";
import { createBrokerDirectories, getBrokerFiles, loadOrCreatePublicKey, writeBrokerState } from "../server/files.ts";
import { findMembershipReport } from "./candidates.ts";
import {
  BROKERS_KEY,
  type BrokerTopology,
  type ClusterPlan,
  clusterPlanSchema,
  ClusterPlanStore,
  readTopology,
} from "../server/cluster_topology.ts";
import { CLUSTER_SIZE } from "../../nats/replica_count.ts";

const rejoinStateSchema = v.object({
  plan: clusterPlanSchema,
  secret: v.string(),
  /** The public nkeys of the nodes that joined through the rejoining node's gateway. */
  admitted: v.array(v.string()),
  /** The nats-server name of the rejoining node's broker. */
  server: v.optional(v.string()),
});

/** The state that a node needs to rejoin its cluster. It is sent as JSON in the join protocol. */
export type RejoinState = v.InferOutput<typeof rejoinStateSchema>;

/**
 * Returns the rejoin state for a member. It includes the cluster secret, so the caller must have verified the member's
 * key. Returns undefined if the node is not a member of a ready cluster or this node lacks the secret.
 */
export async function buildRejoinState(
  plans: ClusterPlanStore,
  registry: Registry,
  key: string,
): Promise<RejoinState | undefined> {
  const { cluster: plan, admitted, servers } = await readTopology(registry);
  if (plan?.ready !== true || !plan.members.some((member) => member.key === key)) return undefined;
  const secret = plans.secret(plan);
  return secret === undefined ? undefined : { plan, secret, admitted: admitted[key] ?? [], server: servers[key] };
}

/** Returns true if a broker's topology is from before the ready plan `localPlan` was created. */
export function predatesCluster(localPlan: ClusterPlan, { cluster, single, over }: BrokerTopology): boolean {
  return cluster === undefined && !single && over?.ids.includes(localPlan.id) !== true;
}

/** Returns the gateway addresses of all members except the one that has the given address. */
export function listOtherGateways({ members }: ClusterPlan, address: string): string[] {
  return members.flatMap(({ addresses }) => addresses.includes(address) ? [] : addresses);
}

/** Returns the other members' gateway addresses if the broker at `address` predates this node's cluster. */
export async function findGatewaysIfStale(
  plans: ClusterPlanStore,
  registry: Registry,
  address: string,
): Promise<string[] | undefined> {
  const localPlan = plans.read();
  if (localPlan?.ready !== true) return undefined;
  const topology = await BROKERS_KEY.get(registry);
  return topology !== undefined && predatesCluster(localPlan, topology)
    ? listOtherGateways(localPlan, address)
    : undefined;
}

/**
 * Queries the stored candidates for a cluster that includes this node but that it has no record of.
 * @param folder the absolute path of the data directory, `<database>-marmot`
 * @returns the responding node's name and the rejoin state, which is "too old" if that node's version cannot supply it;
 * undefined if no cluster was found
 * @throws ClusterNotFormedError if a cluster exists or probably exists, but the rejoin state is unavailable
 */
export async function findClusterToRejoin(
  folder: string,
): Promise<{ readonly by: string; readonly part: RejoinState | "too old" } | undefined> {
  const plans = new ClusterPlanStore(folder);
  const { candidates } = plans;
  if (candidates.length === 0) return undefined;
  const { credentials } = getBrokerFiles(folder);
  const key = await loadOrCreatePublicKey(credentials);
  const { report, isAnyReachable } = await findMembershipReport(
    plans,
    key,
    (await readFile(credentials, "utf8")).trim(),
  );
  const names = candidates.map(({ name }) => name).join(" and ");
  if (report !== undefined) {
    const { candidate, rejoinState } = report;
    if (rejoinState === undefined) return { by: candidate.name, part: "too old" };
    if (rejoinState !== null) return { by: candidate.name, part: v.parse(rejoinStateSchema, rejoinState) };
    throw new ClusterNotFormedError(
      `This node was restored to a state from before its broker cluster was created, and ${candidate.name} cannot reach ` +
        "a quorum of that cluster. Local writes are captured and queued until it can.",
    );
  }
  // A cluster is unlikely if there were too few candidates, or if an earlier attempt was blocked or undone.
  const isClusterUnlikely = candidates.length < CLUSTER_SIZE - 1 || plans.wasMigrationTooSlow ||
    plans.wereCandidatesUnreachable || plans.leftClusterIds.length > 0;
  if (isAnyReachable || isClusterUnlikely) return undefined;
  throw new ClusterNotFormedError(
    `This node may have formed a broker cluster with ${names}, but cannot reach any of them. Local writes are ` +
      "captured and queued until one responds.",
  );
}

/**
 * Stores the rejoin state so that the broker next starts as a cluster member. Can be repeated after an interruption.
 */
export async function prepareRejoin(
  folder: string,
  { plan, secret, admitted, server }: RejoinState,
  log: Log,
): Promise<void> {
  const plans = new ClusterPlanStore(folder);
  plans.clear();
  const files = getBrokerFiles(plans.path);
  await createBrokerDirectories(plans.path, files);
  if (server !== undefined) writeBrokerState(files, { serverName: server, mode: "cluster" });
  // The restored files lack the nodes that this gateway admitted after the backup was taken.
  const names = new Map(plan.members.map((member) => [member.key, member.name]));
  new GatewayStore(folder).importMembers(admitted.map((key) => [key, names.get(key)]), new Date());
  plans.writeSecret(secret);
  plans.write(plan);
  log.warn(
    "node was restored to a state from before its broker cluster was created; rejoining the cluster",
    {
      with: plan.members.slice(1).map(({ name }) => name).join(", "),
    },
  );
}

export function staleDirectoryError(folder: string, successor: string, event: string): MarmotError {
  return new MarmotError(
    `Cannot run the embedded broker: ${folder} is out of date, because it dates from before ${event}. ` +
      `Remove that directory, run \`${formatCommandOn("invite", successor)}\` on ${successor}, ` +
      "and start this node with --join.",
    EXIT.refused,
  );
}
