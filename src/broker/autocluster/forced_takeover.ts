/**
 * The broker of one node goes on alone, with what it has stored, when most others of its cluster are gone for good. Its Marmot is
 * down meanwhile, and does the rest when it starts: see bringStoreHome.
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

/** The others of a cluster that this node's broker is one of. */
export interface Others {
  /** for people */
  readonly names: readonly string[];
  /** those that answer */
  reached(): Promise<readonly string[]>;
  /** From the next start on, this node's broker does without them. What was interrupted may be done again. */
  leave(): Promise<void>;
}

/**
 * @param folder `<database>-marmot`, absolute
 * @param memberKey file with the key that the others know this node by, of one that has joined by an invitation
 * @returns undefined for a node that runs no broker of a cluster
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
 * The node with this key needs no other one from its next start on, and the others find out that the cluster is over.
 * @returns the plan that says so
 */
export function goAlone(folder: string, plan: ClusterPlan, key: string): ClusterPlan {
  const plans = new PlanFolder(folder);
  const names = new Map(plan.members.map((member) => [member.key, member.name]));
  // whoever was let in by any of them comes in here from now on
  const users = plan.users.filter((user) => user !== key).map((user) => [user, names.get(user)] as const);
  new DoorFolder(folder).keep(users, new Date());
  plans.noteTakenOver(plan.id);
  const alone = { ...plan, members: plan.members.filter((one) => one.key === key) };
  plans.write(alone);
  return alone;
}

/** HOST:PORT of the brokers that a configuration names. */
function routesIn(text: string): string[] {
  const urls: string[] = JSON.parse(`[${ROUTES.exec(text)?.[1] ?? ""}]`);
  return urls.map((url) => new URL(url.replace(/^[a-z-]+:/, "http:")).host);
}
