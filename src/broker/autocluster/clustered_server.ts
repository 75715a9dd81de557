/**
 * Runs this node's broker as a member of an automatic cluster, and moves its store when it becomes standalone again.
 */
import { existsSync } from "node:fs";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import type { Log } from "../../core/runtime_interface.ts";
import { ClusterMonitor } from "../server/cluster_monitor.ts";
import type { HostPort } from "../server/server_config.ts";
import { resetReplicaCounts } from "../server/offline_replica_reset.ts";
import {
  createBrokerDirectories,
  getBrokerFiles,
  loadOrCreatePublicKey,
  readBrokerState,
  writeBrokerState,
} from "../server/files.ts";
import { stopOrphanedServers } from "../server/orphan_processes.ts";
import { ClusterInspector, hasQuorum } from "../server/cluster_view.ts";
import { probePort } from "../server/ports.ts";
import { type EmbeddedServer, type ServerOptions, startServer } from "../server/supervisor.ts";
import { type RouteProxy, startRouteProxy } from "./route_proxy.ts";
import {
  type BrokerCandidate,
  type BrokerPorts,
  type ClusterPlan,
  ClusterPlanStore,
} from "../server/cluster_topology.ts";
import { requireDiskSpace, type ShrinkableStreams } from "./disk_space_check.ts";
import { renameDurably } from "../../runtime/atomic_file.ts";
import { rm } from "../../runtime/file_entries.ts";
import { copyPeerRevocations } from "../gateway/revocation_sync.ts";
import { excludeRevokedKeys } from "../server/authorized_keys.ts";
import { isStorageFormatSupported } from "../server/storage_format.ts";

const CLUSTER_NAME = "marmot";
const POLL_INTERVAL_MS = 200;

export interface ClusterBrokerOptions extends ShrinkableStreams, Pick<ServerOptions, "folder" | "program" | "signal"> {
  /** This node's public nkey. */
  readonly key: string;
  readonly plan: ClusterPlan;
  /** The address for local clients. Defaults to the stored port to which the gateway forwards. */
  readonly listen?: HostPort | undefined;
  /** Replaces that default with this port, or with a free one if it is in use. */
  readonly previousPort?: number | undefined;
  /** Returns the public nkeys to accept. Called at each start and reload. */
  readonly users: () => readonly string[];
  /** Returns the addresses at which to try a member's gateway. Defaults to those in the plan. */
  readonly locate?: (member: BrokerCandidate) => readonly string[];
}

export class ClusterBroker {
  private constructor(
    readonly server: EmbeddedServer,
    readonly monitor: ClusterMonitor,
    private readonly routeProxy: RouteProxy,
    /** Makes new routes use the other members' current addresses. */
    readonly refreshRoutes: () => void,
  ) {}

  /**
   * Starts the broker and resolves once it accepts clients, with or without a quorum. The plan's secret must be stored.
   */
  static async start(options: ClusterBrokerOptions, log: Log): Promise<ClusterBroker> {
    const { key, plan, program, previousPort, users, locate = ({ addresses }) => addresses } = options;
    const folder = new ClusterPlanStore(options.folder);
    // A broker that has a store already holds the streams and needs no extra space.
    if (!existsSync(getBrokerFiles(folder.path).store)) {
      await requireDiskSpace(options.folder, plan.bytes ?? 0, options);
    }
    await copyPeerRevocations(options.folder, plan, key, locate);
    // The other brokers would still accept its routes, and send it their streams.
    if (excludeRevokedKeys(options.folder, [key]).length === 0) {
      throw new Error("`marmot forget` revoked this node's key");
    }
    const ports = await ensureFreePorts(folder, log);
    const others = plan.members.filter((member) => member.key !== key);
    const routeProxy = await startRouteProxy(others.map((other) => ({ ...other, hasPriority: other.key < key })));
    const peers = routeProxy.ports.map((port) => `nats://127.0.0.1:${port}`);
    const names = new Map(peers.map((peer, index) => [peer, others[index]!.name]));
    const cluster = { name: CLUSTER_NAME, listen: ports.routes, peers, names };
    const refreshRoutes = () => {
      const members = folder.read()?.members ?? [];
      routeProxy.setAddresses(others.map((other) => locate(members.find(({ key }) => key === other.key) ?? other)));
    };
    // A reload may also follow a change of the peers' addresses, so update the route proxy at the same time.
    const refreshUsers = () => {
      refreshRoutes();
      return excludeRevokedKeys(options.folder, users());
    };
    try {
      const listen = options.listen ?? (previousPort === undefined ? ports.clients : undefined);
      const settings = { folder: folder.path, program, listen, previousPort, cluster, users: refreshUsers };
      const credentialsFile = await chooseCredentialsFile(folder, key);
      const server = await startServer({ ...settings, credentialsFile, signal: options.signal }, log);
      return new ClusterBroker(server, new ClusterMonitor(server, cluster, log), routeProxy, refreshRoutes);
    } catch (error) {
      await routeProxy.close();
      throw error;
    }
  }

  /** Waits until `size` brokers are running, fully meshed and caught up. Rejects if the signal is aborted. */
  async waitUntilComplete(size: number, signal: AbortSignal): Promise<void> {
    await using inspector = new ClusterInspector(this.server);
    for (;; await sleep(POLL_INTERVAL_MS, undefined, { signal })) {
      const view = await inspector.fetchView(false).catch(() => undefined);
      if (view === undefined || !hasQuorum(view) || view.running.length < size) continue;
      if (await inspector.isComplete(size).catch(() => false)) return;
    }
  }

  async stop(): Promise<void> {
    await this.monitor.close();
    await this.server.stop();
    await this.routeProxy.close();
  }
}

/**
 * A broker always accepts its own key, so that must not be its node's, which can be revoked. Earlier versions gave it a
 * copy of the first node's key. The copy stays, because clients may have been configured with its path.
 */
export async function chooseCredentialsFile({ path }: ClusterPlanStore, nodeKey: string): Promise<string> {
  const { credentials } = getBrokerFiles(path);
  const isCopy = existsSync(credentials) && await loadOrCreatePublicKey(credentials) === nodeKey;
  return isCopy ? join(path, "broker-credentials") : credentials;
}

/**
 * Returns the stored ports, or chooses new ones if another process has taken one. Changing them is safe, because only
 * this node's gateway uses them.
 */
async function ensureFreePorts(folder: ClusterPlanStore, log: Log): Promise<BrokerPorts> {
  const ports = await folder.ports();
  const areFree = async () => {
    const states = await Promise.all([ports.clients, ports.routes].map(probePort));
    return states.every((state) => state === "free");
  };
  if (await areFree()) return ports;
  // An orphaned broker of this node may still hold the ports.
  await stopOrphanedServers(getBrokerFiles(folder.path), log);
  return await areFree() ? ports : await folder.choosePorts();
}

/** Makes the store of the cluster's last broker the standalone store. Can be repeated after an interruption. */
export async function convertToStandaloneStore(nodeFolder: string, log: Log): Promise<void> {
  const plans = new ClusterPlanStore(nodeFolder);
  const [standalone, clustered] = [getBrokerFiles(nodeFolder), getBrokerFiles(plans.path)];
  if (existsSync(clustered.store)) {
    await createBrokerDirectories(nodeFolder, standalone);
    await rm(standalone.store, { recursive: true, force: true });
    renameDurably(clustered.store, standalone.store);
  }
  // Only a shrink gets here with an untested format, and it has already set the replica counts through the API.
  const corrupt = isStorageFormatSupported(readBrokerState(clustered)?.serverVersion)
    ? resetReplicaCounts(standalone.store)
    : [];
  if (corrupt.length > 0) {
    log.warn("embedded broker lost streams with corrupt metadata", { streams: corrupt.join(", ") });
  }
  const state = readBrokerState(standalone);
  if (state !== undefined) writeBrokerState(standalone, { ...state, mode: "single" });
  plans.retire();
}
