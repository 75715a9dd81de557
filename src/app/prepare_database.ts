/** Carries out the decisions of a start that precede the node: it downloads a missing file or retires an old broker. */
import { existsSync } from "node:fs";
import { findCachedSnapshot } from "../snapshot/broker_cache.ts";
import { cloneMember } from "../snapshot/transfer/clone_from_cluster.ts";
import { ClusterPlanStore } from "../broker/server/cluster_topology.ts";
import { getBrokerFiles, readBrokerState } from "../broker/server/files.ts";
import { readRegistryClusterId } from "../cluster/membership.ts";
import { listPeerNames, readNodeReports } from "../cluster/node_directory.ts";
import type { EffectiveConfig } from "../config/effective.ts";
import type { Broker } from "../core/broker_interface.ts";
import { waitForBroker } from "../core/retry.ts";
import type { Runtime } from "../core/runtime_interface.ts";
import { setBrokerAside } from "../host/previous_cluster.ts";
import { hasPeers } from "../sqlite/metadata/peers.ts";
import { isAlone } from "../state/alone_marker.ts";
import {
  formatNodeName,
  isRunning,
  LOCK_TIMEOUT_MS,
  type NodeLock,
  type NodePlace,
  removeDatabase,
  tryLockNode,
  withDatabase,
} from "../state/data_directory.ts";
import { hasJoinInfo, resolveDatabasePaths } from "../state/database_paths.ts";
import { backupPath, readFormerNode } from "../state/metadata_backup.ts";
import { collectAndDecide, observeDisk } from "../state/start_facts.ts";
import { rejectionError } from "../state/start_messages.ts";
import { withStartupStep } from "../state/startup.ts";
import { type BrokerProvider, createBrokerProvider } from "./broker_provider.ts";
import { downloadMemberDatabase } from "./join_by_invitation.ts";

const DOWNLOAD_WAIT_MESSAGE = "waiting for a broker to download the database from";

interface PreparationContext {
  readonly effective: EffectiveConfig;
  readonly provider: BrokerProvider;
  readonly isInvited: boolean;
  /** See `StartRequest.recoverMissingDatabase`. */
  readonly mayRecover: boolean;
  /** Can reject an invited node before its download. */
  readonly admit: ((broker: Broker) => Promise<void>) | undefined;
  readonly runtime: Runtime;
  readonly signal: AbortSignal;
}

/** @throws MarmotError */
export async function prepareDatabase(context: PreparationContext): Promise<void> {
  const { effective, provider, isInvited, mayRecover, runtime, signal } = context;
  const { dbPath, create, startOver, heal, natsUrl, leafUrl, clusterAddr } = effective.config;
  const place = { ...resolveDatabasePaths(dbPath!), created: false };
  const withBroker = <T>(request: (broker: Broker) => Promise<T>) =>
    waitForBroker(DOWNLOAD_WAIT_MESSAGE, () => useBroker(provider, place, signal, request), runtime, signal);
  let lock: NodeLock | undefined;
  try {
    const decision = await collectAndDecide({
      ...observeDisk(dbPath!, runtime, signal),
      hasNewInvitation: false,
      isInvited,
      create,
      startOver,
      isSeed: natsUrl.length + leafUrl.length === 0 && !clusterAddr,
      canRecover: () =>
        mayRecover && heal && hasJoinInfo(place.folder) && !isRunning(place) &&
        withBroker((broker) => hasOtherCopy(broker, place, signal)),
      hasLoneBroker: () => {
        lock = tryLockNode(place, LOCK_TIMEOUT_MS);
        // If another process has the lock, the node's start reports it.
        return lock !== undefined && hasLoneBroker(place, context);
      },
    });
    switch (decision) {
      case "download":
        return await withStartupStep(
          place,
          "downloading the database",
          runtime,
          (reporting) => downloadMemberDatabase(effective, reporting, signal, context.admit),
        );
      case "recover":
        runtime.log.warn("database file is missing; downloading it from the cluster", { db: place.dbPath });
        return void await withBroker((broker) => {
          // Remove any leftover WAL or journal, as SQLite does when the database is missing.
          if (!existsSync(place.dbPath)) removeDatabase(place.dbPath);
          return cloneMember(broker, place.dbPath, runtime, signal, { readOnly: effective.config.readOnly });
        });
      case "retire broker":
        return setBrokerAside(place, getBrokerFiles(place.folder).folder, runtime.log);
      case "reject: missing directory":
        throw rejectionError(decision, place);
    }
  } finally {
    lock?.release();
  }
}

async function useBroker<T>(
  provider: BrokerProvider,
  place: NodePlace,
  signal: AbortSignal,
  request: (broker: Broker) => Promise<T>,
): Promise<T> {
  const broker = await provider.connect(place, signal);
  return await request(broker).finally(() => broker.close());
}

/** Returns true if another node or the broker has the database. Offline nodes count, as the download waits for them. */
async function hasOtherCopy(broker: Broker, place: NodePlace, signal: AbortSignal): Promise<boolean> {
  const cluster = await readRegistryClusterId(broker.registry);
  if (cluster === undefined) return false;
  if ((await listPeerNames(broker.registry, formatNodeName(place.dbPath))).length > 0) return true;
  return await findCachedSnapshot(broker, { from: [], cluster }, signal) !== undefined;
}

/** Starts the broker with its former shard count, because only it knows for certain that no other node has joined. */
async function hasLoneBroker(place: NodePlace, { effective, runtime, signal }: PreparationContext): Promise<boolean> {
  const former = readFormerNode(place);
  const isStandalone = readBrokerState(getBrokerFiles(place.folder))?.mode === "single";
  if (former === undefined || !isStandalone || new ClusterPlanStore(place.folder).read()) return false;
  // A peer that connects to the short-lived broker would lose several seconds to unanswered requests.
  if (!isAlone(place.folder) && withDatabase(backupPath(place), { readOnly: true }, hasPeers)) return false;
  const before = { ...effective, config: { ...effective.config, shards: former.shards, broker: "never" as const } };
  const provider = createBrokerProvider(before, { ...runtime.log, info: runtime.log.debug });
  const readNodes = () => useBroker(provider, place, signal, ({ registry }) => readNodeReports(registry));
  const nodes = await waitForBroker("waiting for the broker", readNodes, runtime, signal).finally(provider.close);
  return nodes.every(({ id }) => id === former.id);
}
