/**
 * Prepares one broker to continue alone with its stored data after its cluster has permanently lost quorum. This runs
 * while the node is stopped. For an automatic cluster, `convertToStandaloneStore` finishes the work at the next start.
 */
import { readFileSync } from "node:fs";
import { copyFile } from "node:fs/promises";
import { DoorFolder } from "../gateway/store.ts";
import { keepOnce } from "../server/offline_replica_reset.ts";
import { brokerFiles, publicKeyOf, readState, writeState } from "../server/files.ts";
import { silentPeers } from "../server/cluster_view.ts";
import { isReachable } from "./candidates.ts";
import { type ClusterPlan, PlanFolder } from "../server/cluster_topology.ts";
import { requireRewritableStore } from "../server/storage_format.ts";

const ROUTES = /routes: \[ (.*) \]/;

/** A possible takeover of the cluster that this node's broker belongs to. */
export interface Others {
  /** The display names of the other brokers. */
  readonly names: readonly string[];
  /** Returns the names of the other brokers that still respond. */
  reached(): Promise<readonly string[]>;
  /** Makes this broker standalone from its next start. Can be repeated after an interruption. */
  leave(): Promise<void>;
}

/**
 * Returns the takeover for this node, or undefined if it does not run a clustered broker.
 * @param folder the absolute path of the data directory, `<database>-marmot`
 * @param memberKeyFile the node's nkey file, if it joined by invitation
 */
export async function othersOf(folder: string, memberKey: string | undefined): Promise<Others | undefined> {
  const plans = new PlanFolder(folder);
  const plan = plans.read();
  if (plan?.ready === true && (plan.members.length > 1 || memberKey !== undefined)) {
    return await othersInPlan(folder, plan, memberKey);
  }
  const files = brokerFiles(folder);
  const state = await readState(files);
  if (state?.mode !== "cluster") return undefined;
  const peers = routesIn(readFileSync(files.configuration, "utf8"));
  return {
    names: peers,
    reached: async () => {
      const silent = await silentPeers({ peers });
      return peers.filter((peer) => !silent.some((text) => text.startsWith(peer)));
    },
    leave: () =>
      Promise.try(() => {
        requireRewritableStore(state.serverVersion);
        keepOnce(files.store);
        writeState(files, { ...state, mode: "single" });
      }),
  };
}

async function othersInPlan(folder: string, plan: ClusterPlan, memberKey: string | undefined): Promise<Others> {
  const { credentials } = brokerFiles(folder);
  const key = await publicKeyOf(memberKey ?? credentials);
  const others = plan.members.filter((one) => one.key !== key);
  return {
    names: others.map(({ name }) => name),
    reached: async () => {
      const found = await Promise.all(others.map(isReachable));
      return others.filter((_, place) => found[place]).map(({ name }) => name);
    },
    leave: async () => {
      requireRewritableStore((await readState(brokerFiles(new PlanFolder(folder).path)))?.serverVersion);
      if (memberKey !== undefined) await copyFile(memberKey, credentials);
      goAlone(folder, plan, key);
    },
  };
}

/**
 * Reduces the stored plan to the node with this key and returns it. Also records the takeover, so that the gateway
 * reports it to the former members.
 */
export function goAlone(folder: string, plan: ClusterPlan, key: string): ClusterPlan {
  const plans = new PlanFolder(folder);
  const names = new Map(plan.members.map((member) => [member.key, member.name]));
  // Nodes that were admitted by any gateway must be accepted by this one from now on.
  const users = plan.users.filter((user) => user !== key).map((user) => [user, names.get(user)] as const);
  new DoorFolder(folder).keep(users, new Date());
  plans.noteTakenOver(plan.id);
  const alone = { ...plan, members: plan.members.filter((one) => one.key === key) };
  plans.write(alone);
  return alone;
}

/** Extracts the HOST:PORT of each route from a nats-server configuration. */
function routesIn(text: string): string[] {
  const urls: string[] = JSON.parse(`[${ROUTES.exec(text)?.[1] ?? ""}]`);
  return urls.map((url) => new URL(url.replace(/^[a-z-]+:/, "http:")).host);
}
