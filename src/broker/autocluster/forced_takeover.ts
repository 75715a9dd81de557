/**
 * Prepares one broker to continue alone with its stored data after its cluster has permanently lost quorum. This runs
 * while the node is stopped. For an automatic cluster, `convertToStandaloneStore` finishes the work at the next start.
 */
import { readFileSync } from "node:fs";
import { GatewayStore } from "../gateway/store.ts";
import { resetReplicaCounts } from "../server/offline_replica_reset.ts";
import { getBrokerFiles, loadOrCreatePublicKey, readBrokerState, writeBrokerState } from "../server/files.ts";
import { findUnreachablePeers } from "../server/cluster_view.ts";
import { isCandidateReachable } from "./candidates.ts";
import { type ClusterPlan, ClusterPlanStore } from "../server/cluster_topology.ts";
import { requireRewritableStore } from "../server/storage_format.ts";
import { writeFileAtomic } from "../../runtime/atomic_file.ts";

const ROUTES_PATTERN = /routes: \[ (.*) \]/;

/** A possible takeover of the cluster that this node's broker belongs to. */
export interface Takeover {
  /** The display names of the other brokers. */
  readonly peerNames: readonly string[];
  /** Returns the names of the other brokers that still respond. */
  findReachablePeers(): Promise<readonly string[]>;
  /** Makes this broker standalone from its next start. Can be repeated after an interruption. */
  execute(): Promise<void>;
}

/**
 * Returns the takeover for this node, or undefined if it does not run a clustered broker.
 * @param folder the absolute path of the data directory, `<database>-marmot`
 * @param memberKeyFile the node's nkey file, if it joined by invitation
 */
export async function planTakeover(folder: string, memberKeyFile: string | undefined): Promise<Takeover | undefined> {
  const plans = new ClusterPlanStore(folder);
  const plan = plans.read();
  if (plan?.ready === true && (plan.members.length > 1 || memberKeyFile !== undefined)) {
    return await planAutoClusterTakeover(folder, plan, memberKeyFile);
  }
  const files = getBrokerFiles(folder);
  const state = readBrokerState(files);
  if (state?.mode !== "cluster") return undefined;
  const peers = parseRoutes(readFileSync(files.configuration, "utf8"));
  return {
    peerNames: peers,
    findReachablePeers: async () => {
      const unreachable = await Promise.all(peers.map((peer) => findUnreachablePeers({ peers: [peer] })));
      return peers.filter((_, index) => unreachable[index]!.length === 0);
    },
    execute: () =>
      Promise.try(() => {
        requireRewritableStore(state.serverVersion);
        resetReplicaCounts(files.store);
        writeBrokerState(files, { ...state, mode: "single" });
      }),
  };
}

async function planAutoClusterTakeover(
  folder: string,
  plan: ClusterPlan,
  memberKeyFile: string | undefined,
): Promise<Takeover> {
  const { credentials } = getBrokerFiles(folder);
  const key = await loadOrCreatePublicKey(memberKeyFile ?? credentials);
  const others = plan.members.filter((member) => member.key !== key);
  return {
    peerNames: others.map(({ name }) => name),
    findReachablePeers: async () => {
      const found = await Promise.all(others.map(isCandidateReachable));
      return others.filter((_, index) => found[index]).map(({ name }) => name);
    },
    execute: () =>
      Promise.try(() => {
        requireRewritableStore(readBrokerState(getBrokerFiles(new ClusterPlanStore(folder).path))?.serverVersion);
        becomeSoleMember(folder, plan, key, memberKeyFile);
      }),
  };
}

/**
 * Reduces the stored plan to the node with this key and returns it. Also records the takeover, so that the gateway
 * reports it to the former members.
 * @param memberKeyFile the nkey file of a node that joined by invitation, which becomes the broker's own
 */
export function becomeSoleMember(folder: string, plan: ClusterPlan, key: string, memberKeyFile?: string): ClusterPlan {
  if (memberKeyFile !== undefined) writeFileAtomic(getBrokerFiles(folder).credentials, readFileSync(memberKeyFile));
  const plans = new ClusterPlanStore(folder);
  const names = new Map(plan.members.map((member) => [member.key, member.name]));
  // Nodes that were admitted by any gateway must be accepted by this one from now on.
  const users = plan.users.filter((user) => user !== key).map((user) => [user, names.get(user)] as const);
  new GatewayStore(folder).importMembers(users, new Date());
  plans.recordTakeover(plan.id);
  const reducedPlan = { ...plan, members: plan.members.filter((member) => member.key === key) };
  plans.write(reducedPlan);
  return reducedPlan;
}

/** Extracts the HOST:PORT of each route from a nats-server configuration. */
function parseRoutes(text: string): string[] {
  const urls: string[] = JSON.parse(`[${ROUTES_PATTERN.exec(text)?.[1] ?? ""}]`);
  return urls.map((url) => new URL(url.replace(/^[a-z-]+:/, "http:")).host);
}
