/** Sets aside the embedded broker of a cleaned node that has no peers, so that the node starts a new cluster. */
import { existsSync } from "node:fs";
import { ClusterPlanStore } from "../broker/server/cluster_topology.ts";
import { getBrokerFiles, readBrokerState } from "../broker/server/files.ts";
import { readNodeReports } from "../cluster/node_directory.ts";
import type { EffectiveConfig } from "../config/effective.ts";
import { waitForBroker } from "../core/retry.ts";
import type { Runtime } from "../core/runtime_interface.ts";
import { setBrokerAside } from "../site/previous_cluster.ts";
import { hasFile, isReplicated } from "../site/auxiliary.ts";
import { wasCleaned } from "../state/cleanup_record.ts";
import { tryLockNode } from "../state/data_directory.ts";
import { resolveDatabasePaths } from "../state/database_paths.ts";
import { readFormerNode } from "../state/metadata_backup.ts";
import { createBrokerProvider } from "./broker_provider.ts";

const LOCK_TIMEOUT_MS = 500;

export async function retireLoneBroker(
  effective: EffectiveConfig,
  runtime: Runtime,
  signal: AbortSignal,
): Promise<void> {
  const { config } = effective;
  const place = { ...resolveDatabasePaths(config.dbPath!), created: false };
  const { dbPath, folder } = place;
  if (!wasCleaned(folder) || config.natsUrl.length + config.leafUrl.length > 0 || config.clusterAddr) return;
  if (hasFile(dbPath) ? isReplicated(dbPath) : !existsSync(dbPath) && !config.create) return;
  const [former, files] = [readFormerNode(place), getBrokerFiles(folder)];
  if (former === undefined || readBrokerState(files)?.mode !== "single" || new ClusterPlanStore(folder).read()) return;
  const lock = tryLockNode(place, LOCK_TIMEOUT_MS);
  // The node's start reports the other process.
  if (lock === undefined) return;
  // Only the broker knows for certain whether another node has ever joined.
  const before = { ...effective, config: { ...config, shards: former.shards, broker: "never" as const } };
  const provider = createBrokerProvider(before, { ...runtime.log, info: runtime.log.debug });
  const readNodes = async () => {
    const broker = await provider.connect(place, signal);
    return await readNodeReports(broker.registry).finally(() => broker.close());
  };
  try {
    const nodes = await waitForBroker("waiting for the broker", readNodes, runtime, signal).finally(provider.close);
    if (nodes.every(({ id }) => id === former.id)) setBrokerAside(place, files.folder, runtime.log);
  } finally {
    lock.release();
  }
}
