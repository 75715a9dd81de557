/** A node whose database file is gone, while the folder beside it says that it ran here, gets the database of its cluster again. */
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

const LOST = "the database is gone, though a node ran on it: it gets that of its cluster";

/** Does nothing where --create or --no-heal is given, or nobody could have the database. */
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
    // as SQLite does: without their database, its WAL and journal are of no use
    removeDatabase(place.dbPath);
    await cloneFromCluster(broker, place.dbPath, runtime, signal);
  } finally {
    await broker.close();
  }
}

/** Other nodes may be away just now: they are waited for. */
async function isElsewhere(broker: Broker, own: string, signal: AbortSignal): Promise<boolean> {
  const cluster = await clusterIn(broker.registry);
  if (cluster === undefined) return false;
  if ((await othersOnRoll(broker.registry, own)).length > 0) return true;
  return await newestFor(broker, { from: [], cluster }, signal) !== undefined;
}
