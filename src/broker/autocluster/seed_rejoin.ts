/**
 * The first node was put back to a state from before its broker was one of several. The cluster has gone on since, and what that
 * broker would take now nobody else would see. So others tell it what it has forgotten, and its broker is a part of the cluster
 * again, as one that has lost its disk.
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
  /** public nkeys of those that came by the door of the node */
  admitted: v.array(v.string()),
  /** name of its broker */
  server: v.optional(v.string()),
});

/** What a node has to know of a cluster that its broker is in. */
export type Part = v.InferOutput<typeof partSchema>;

/**
 * For a node that has proven to be the one with this key.
 * @returns undefined while the cluster can't be asked, and for a node that has no part in it
 */
export async function recall(plans: PlanFolder, registry: Registry, key: string): Promise<Part | undefined> {
  const { cluster: plan, admitted, servers } = await readFact(registry);
  if (plan?.ready !== true || !plan.members.some((member) => member.key === key)) return undefined;
  const secret = plans.secret(plan);
  return secret === undefined ? undefined : { plan, secret, admitted: admitted[key] ?? [], server: servers[key] };
}

/** @param known plan of a cluster that is ready. @returns whether what a broker's registry says is from before it */
export function isForgotten(known: ClusterPlan, { cluster, single, over }: BrokersFact): boolean {
  return cluster === undefined && !single && over?.ids.includes(known.id) !== true;
}

/** @returns HOST:PORT of the doors of all members but the one that is reached at an address */
export function otherDoors({ members }: ClusterPlan, address: string): string[] {
  return members.flatMap(({ addresses }) => addresses.includes(address) ? [] : addresses);
}

/** @returns the doors of the others, if the broker at this address is from before the cluster that this node's is in */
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
 * Asks those that offered a broker once.
 * @param folder `<database>-marmot`, absolute
 * @returns what this node has forgotten; "too old" for a node that only says so; undefined where there is no cluster
 * @throws ClusterAwaitedError while none of those can be reached that must have made a cluster with this node since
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
      `Three brokers have become a cluster since this node was put back to an earlier state, and ${offer.name} can't ` +
        "reach enough of them. What is written here is captured meanwhile.",
    );
  }
  // with fewer there was no cluster yet, and what was in the way of one then may be so still
  const isAlone = offers.length < CLUSTER_SIZE - 1 || plans.isSlow || plans.isUnreachable || plans.left.length > 0;
  if (isAnyThere || isAlone) return undefined;
  throw new ClusterAwaitedError(
    `The brokers of ${names} and this node were about to become a cluster, and none of the others can be reached. What is ` +
      "written here is captured meanwhile.",
  );
}

/** The next start of its broker is one in the cluster. What was interrupted may be done again. */
export async function comeBack(folder: string, { plan, secret, admitted, server }: Part, log: Log): Promise<void> {
  const plans = new PlanFolder(folder);
  plans.clear();
  const files = brokerFiles(plans.path);
  await makeFolders(plans.path, files);
  if (server !== undefined) writeState(files, { serverName: server, mode: "cluster" });
  // whom it has let in since then it does not know
  const names = new Map(plan.members.map((member) => [member.key, member.name]));
  new DoorFolder(folder).keep(admitted.map((key) => [key, names.get(key)]), new Date());
  await copyFile(brokerFiles(folder).credentials, join(plans.path, "credentials"));
  plans.writeSecret(secret);
  plans.write(plan);
  log.warn(
    "This node was put back to a state from before three brokers became a cluster: its broker is a part of it again",
    {
      with: plan.members.slice(1).map(({ name }) => name).join(", "),
    },
  );
}
