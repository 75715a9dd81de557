/**
 * Runs this node's broker as a member of an automatic cluster, and moves its store when it becomes standalone again.
 */
import { existsSync } from "node:fs";
import { rename, rm } from "node:fs/promises";
import { setTimeout as sleep } from "node:timers/promises";
import type { Log } from "../../core/runtime_interface.ts";
import { Caretaker } from "../server/cluster_monitor.ts";
import type { HostPort } from "../server/server_config.ts";
import { keepOnce } from "../server/offline_replica_reset.ts";
import { brokerFiles, makeFolders, readState, writeState } from "../server/files.ts";
import { endLeftovers } from "../server/orphan_processes.ts";
import { hasMajority, Overview } from "../server/cluster_view.ts";
import { probePort } from "../server/ports.ts";
import { type EmbeddedServer, startServer } from "../server/supervisor.ts";
import { openOutlets, type Outlets } from "./route_proxy.ts";
import { type BrokerPorts, type ClusterPlan, PlanFolder } from "../server/cluster_topology.ts";
import { requireRoom } from "./disk_space_check.ts";
import { syncDirectory } from "../../runtime/atomic_file.ts";
import { copyPeerRevocations } from "../gateway/revocation_sync.ts";
import { withoutRevoked } from "../server/authorized_keys.ts";
import { isStorageFormatSupported } from "../server/storage_format.ts";

const NAME = "marmot";
const LOOK_MS = 200;

export interface ClusterBrokerOptions {
  /** The absolute path of the data directory, `<database>-marmot`. */
  readonly folder: string;
  /** This node's public nkey. */
  readonly key: string;
  readonly plan: ClusterPlan;
  /** The address for local clients. Defaults to the stored port to which the gateway forwards. */
  readonly listen?: HostPort | undefined;
  /** The path of the nats-server binary (--nats-server). */
  readonly program?: string | undefined;
  /** Returns the public nkeys to accept. Called at each start and reload. */
  readonly users: () => readonly string[];
}

export class ClusterBroker {
  private constructor(
    readonly server: EmbeddedServer,
    readonly caretaker: Caretaker,
    private readonly outlets: Outlets,
  ) {}

  /**
   * Starts the broker and resolves once it accepts clients, with or without a quorum. The plan's secret must be stored.
   */
  static async start(options: ClusterBrokerOptions, log: Log): Promise<ClusterBroker> {
    const { key, plan, program, users } = options;
    const folder = new PlanFolder(options.folder);
    // A broker that has a store already holds the streams and needs no extra space.
    if (!existsSync(brokerFiles(folder.path).store)) await requireRoom(options.folder, plan.bytes ?? 0);
    await copyPeerRevocations(options.folder, plan, key);
    const ports = await freePorts(folder, log);
    const others = plan.members.filter((member) => member.key !== key);
    const outlets = await openOutlets(others);
    const peers = outlets.ports.map((port) => `nats://127.0.0.1:${port}`);
    const names = new Map(peers.map((peer, place) => [peer, others[place]!.name]));
    const cluster = { name: NAME, listen: ports.routes, peers, names };
    // A reload may also follow a change of the peers' addresses, so update the route proxy at the same time.
    const known = () => {
      const members = folder.read()?.members ?? [];
      outlets.lead(others.map((other) => (members.find((member) => member.key === other.key) ?? other).addresses));
      return withoutRevoked(options.folder, users());
    };
    try {
      const listen = options.listen ?? ports.clients;
      const server = await startServer({ folder: folder.path, program, listen, cluster, users: known }, log);
      return new ClusterBroker(server, new Caretaker(server, cluster, log), outlets);
    } catch (error) {
      await outlets.close();
      throw error;
    }
  }

  /** Waits until `size` brokers are running, fully meshed and caught up. Rejects if the signal is aborted. */
  async complete(size: number, signal: AbortSignal): Promise<void> {
    const overview = new Overview(this.server);
    try {
      for (;; await sleep(LOOK_MS, undefined, { signal })) {
        const view = await overview.look(false).catch(() => undefined);
        if (view === undefined || !hasMajority(view) || view.running.length < size) continue;
        if (await overview.isComplete(size).catch(() => false)) return;
      }
    } finally {
      await overview.close();
    }
  }

  async stop(): Promise<void> {
    await this.caretaker.close();
    await this.server.stop();
    await this.outlets.close();
  }
}

/**
 * Returns the stored ports, or chooses new ones if another process has taken one. Changing them is safe, because only
 * this node's gateway uses them.
 */
async function freePorts(folder: PlanFolder, log: Log): Promise<BrokerPorts> {
  const ports = await folder.ports();
  const areFree = async () => {
    const states = await Promise.all([ports.clients, ports.routes].map(probePort));
    return states.every((state) => state === "free");
  };
  if (await areFree()) return ports;
  // An orphaned broker of this node may still hold the ports.
  await endLeftovers(brokerFiles(folder.path), log);
  return await areFree() ? ports : await folder.choosePorts();
}

/** Deletes the standalone store after its streams were migrated to the cluster. Returns true if it existed. */
export async function removeFormerStore(nodeFolder: string): Promise<boolean> {
  const { store } = brokerFiles(nodeFolder);
  if (!existsSync(store)) return false;
  await rm(store, { recursive: true, force: true });
  return true;
}

/** Makes the store of the cluster's last broker the standalone store. Can be repeated after an interruption. */
export async function bringStoreHome(nodeFolder: string, log: Log): Promise<void> {
  const plans = new PlanFolder(nodeFolder);
  const [home, away] = [brokerFiles(nodeFolder), brokerFiles(plans.path)];
  if (existsSync(away.store)) {
    await makeFolders(nodeFolder, home);
    await rm(home.store, { recursive: true, force: true });
    await rename(away.store, home.store);
    for (const { folder } of [home, away]) syncDirectory(folder);
  }
  // Only a shrink gets here with an untested format, and it has already set the replica counts through the API.
  const damaged = isStorageFormatSupported((await readState(away))?.serverVersion) ? keepOnce(home.store) : [];
  if (damaged.length > 0) {
    log.warn("embedded broker lost streams with corrupt metadata", { streams: damaged.join(", ") });
  }
  const state = await readState(home);
  if (state !== undefined) writeState(home, { ...state, mode: "single" });
  plans.retire();
}
