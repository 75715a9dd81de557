/**
 * Downloads the database from the cluster when the file is missing but its data directory shows that a node ran here.
 */
import { existsSync } from "node:fs";
import type { Broker } from "../core/broker_interface.ts";
import { readRegistryClusterId } from "../cluster/membership.ts";
import type { Config } from "../config/options.ts";
import { formatLeaseHolder, isRunning, removeDatabase } from "../state/data_directory.ts";
import { listPeerNames } from "../cluster/node_directory.ts";
import { waitForBroker } from "../core/retry.ts";
import type { Runtime } from "../core/runtime_interface.ts";
import { cloneFromCluster } from "../backup/transfer/clone_from_cluster.ts";
import { findCachedSnapshot } from "../backup/snapshot/broker_cache.ts";
import type { BrokerProvider } from "./broker_provider.ts";
import { hasJoinInfo, resolveDatabasePaths } from "../state/database_paths.ts";

const MISSING_DATABASE_MESSAGE = "database file is missing; downloading it from the cluster";

/** Recovers a missing database. Does nothing with --create or --no-heal, or if the cluster has no other copy. */
export async function recoverMissingDatabase(
  { dbPath, create, heal }: Pick<Config, "dbPath" | "create" | "heal">,
  provider: BrokerProvider,
  runtime: Runtime,
  signal: AbortSignal,
): Promise<void> {
  const place = { ...resolveDatabasePaths(dbPath!), created: false };
  if (create || !heal || existsSync(place.dbPath) || !hasJoinInfo(place.folder) || isRunning(place)) return;
  await waitForBroker(
    "waiting for a broker to download the database from",
    async () => {
      const broker = await provider.connect(place, signal);
      try {
        if (!await hasOtherCopy(broker, formatLeaseHolder(place), signal)) return;
        runtime.log.warn(MISSING_DATABASE_MESSAGE, { db: place.dbPath });
        // Remove any leftover WAL or journal, as SQLite does when the database is missing.
        removeDatabase(place.dbPath);
        await cloneFromCluster(broker, place.dbPath, runtime, signal);
      } finally {
        await broker.close();
      }
    },
    runtime,
    signal,
  );
}

/**
 * Returns true if another node or a snapshot in the broker has the database. Offline nodes count, since the download
 * waits for them.
 */
async function hasOtherCopy(broker: Broker, ownHolder: string, signal: AbortSignal): Promise<boolean> {
  const cluster = await readRegistryClusterId(broker.registry);
  if (cluster === undefined) return false;
  if ((await listPeerNames(broker.registry, ownHolder)).length > 0) return true;
  return await findCachedSnapshot(broker, { from: [], cluster }, signal) !== undefined;
}
