/**
 * Downloads the database from the cluster when the file is missing but its data directory shows that a node ran here.
 */
import { existsSync } from "node:fs";
import type { Broker } from "../core/broker_interface.ts";
import { clusterIn } from "../cluster/membership.ts";
import type { Config } from "../config/options.ts";
import { holderOf, isRunning, removeDatabase } from "../state/data_directory.ts";
import { othersOnRoll } from "../cluster/node_directory.ts";
import type { Runtime } from "../core/runtime_interface.ts";
import { cloneFromCluster } from "../backup/transfer/clone_from_cluster.ts";
import { newestFor } from "../backup/snapshot/broker_cache.ts";
import type { BrokerSource } from "./broker_provider.ts";
import { hasRun } from "./join_info.ts";
import { placeOf } from "./join_by_invitation.ts";

const LOST = "database file is missing; downloading it from the cluster";

/** Recovers a missing database. Does nothing with --create or --no-heal, or if the cluster has no other copy. */
export async function bringLostDatabase(
  { dbPath, create, heal }: Pick<Config, "dbPath" | "create" | "heal">,
  source: BrokerSource,
  runtime: Runtime,
  signal: AbortSignal,
): Promise<void> {
  const place = { ...placeOf(dbPath!), created: false };
  if (create || !heal || existsSync(place.dbPath) || !hasRun(place.folder) || isRunning(place)) return;
  const broker = await source.connect(place, signal);
  try {
    if (!await isElsewhere(broker, holderOf(place), signal)) return;
    runtime.log.warn(LOST, { db: place.dbPath });
    // Remove any leftover WAL or journal, as SQLite does when the database is missing.
    removeDatabase(place.dbPath);
    await cloneFromCluster(broker, place.dbPath, runtime, signal);
  } finally {
    await broker.close();
  }
}

/**
 * Returns true if another node or a snapshot in the broker has the database. Offline nodes count, since the download
 * waits for them.
 */
async function isElsewhere(broker: Broker, own: string, signal: AbortSignal): Promise<boolean> {
  const cluster = await clusterIn(broker.registry);
  if (cluster === undefined) return false;
  if ((await othersOnRoll(broker.registry, own)).length > 0) return true;
  return await newestFor(broker, { from: [], cluster }, signal) !== undefined;
}
