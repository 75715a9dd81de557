/** Makes the database of a new node from one that a node of the cluster hands over. */
import { statSync } from "node:fs";
import { resolve } from "node:path";
import type { Broker } from "../../core/broker_interface.ts";
import { clusterIn } from "../../cluster/membership.ts";
import { EXIT, MarmotError } from "../../core/errors.ts";
import type { Clock, Runtime } from "../../core/runtime_interface.ts";
import { removeDatabase } from "../../state/data_directory.ts";
import type { Store } from "../../core/store_interface.ts";
import { retryBroker } from "../../core/retry.ts";
import { supportsKeys } from "../../core/registry_client.ts";
import { askForDatabase, type Asking } from "./snapshot_transfer.ts";
import type { Manifest } from "../snapshot/manifest.ts";
import { findMoment } from "../restore/recovery_points.ts";
import { newestFor } from "../snapshot/broker_cache.ts";
import { putDatabase } from "./install_database.ts";
import { bringDatabase } from "../restore/restore.ts";

/** As SQLite leaves a file that nothing was written to yet. */
export function isEmpty(path: string): boolean {
  return statSync(path, { throwIfNoEntry: false })?.size === 0;
}

/**
 * @param path where nothing is, but for what an application makes there from now on
 * @param from by shard, sequences that the database must have
 * @throws MarmotError; nothing of the cluster is there then, and an attempt that was interrupted goes on where it was
 */
export async function cloneFromCluster(
  broker: Broker,
  path: string,
  runtime: Pick<Runtime, "clock" | "random" | "log">,
  signal: AbortSignal,
  from: readonly number[] = [],
): Promise<Manifest> {
  const { registry, handover } = broker;
  const to = resolve(path);
  if (!supportsKeys(registry) || handover === undefined) {
    throw new MarmotError("Cannot get the database from the cluster: this broker hands none over.", EXIT.usage);
  }
  runtime.log.info("asking the cluster for its database", { to });
  const alone = async () => newestFor(broker, { from, cluster: await clusterIn(registry) }, signal);
  const fetch = async (path: string, asking: Asking) => {
    const { id, isKept } = await askForDatabase(registry, asking, runtime, signal);
    const store = patient(isKept ? broker.newest! : handover, runtime.clock);
    try {
      const { snapshot } = await findMoment(store, { id }, signal);
      // it stays a database of the cluster: its first Marmot goes on from there
      await bringDatabase(path, snapshot, { store, ...runtime, signal }, () => Promise.resolve());
      return snapshot;
    } catch (error) {
      if (!isKept || !(error instanceof MarmotError) || error.exitCode !== EXIT.refused) throw error;
      // it was removed meanwhile, or is damaged
      runtime.log.info("another snapshot is made", { reason: error.message });
      return undefined;
    }
  };
  const bring = async (path: string) => {
    const kept = await fetch(path, { from, alone });
    return kept ?? (await fetch(path, { from: undefined, alone: () => Promise.resolve(undefined) }))!;
  };
  const fetched = `${to}.marmot-fetched`;
  try {
    const manifest = await bring(fetched);
    await putDatabase(fetched, to, runtime, signal);
    return manifest;
  } finally {
    removeDatabase(fetched);
  }
}

/** A store that is read again while its broker is away, for as long as that takes: it may have much to do, or be started anew. */
function patient(store: Store, clock: Clock): Store {
  return {
    description: store.description,
    get: (name, signal) => retryBroker(() => store.get(name, signal), clock, signal),
    has: (name, signal) => retryBroker(() => store.has(name, signal), clock, signal),
    list: (folder, signal) => retryBroker(() => store.list(folder, signal), clock, signal),
    put: (name, data, signal) => store.put(name, data, signal),
    remove: (name, signal) => store.remove(name, signal),
  };
}
