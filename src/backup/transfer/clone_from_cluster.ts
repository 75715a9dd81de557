/** Creates a new node's database from a snapshot downloaded through the broker. */
import { existsSync, statSync } from "node:fs";
import { resolve } from "node:path";
import type { Broker } from "../../core/broker_interface.ts";
import { readRegistryClusterId } from "../../cluster/membership.ts";
import { EXIT, MarmotError } from "../../core/errors.ts";
import type { Runtime } from "../../core/runtime_interface.ts";
import { removeDatabase } from "../../state/data_directory.ts";
import { withProgress } from "../../core/progress.ts";
import { retryBroker } from "../../core/retry.ts";
import { supportsKeys } from "../../core/registry_client.ts";
import { withBrokerRetries } from "./retrying_store.ts";
import { findTransferredSnapshot } from "./first_snapshot.ts";
import {
  type AvailableSnapshot,
  BROKER_TIMEOUT_MS,
  requestTransfer,
  type TransferOptions,
} from "./snapshot_transfer.ts";
import type { Manifest } from "../snapshot/manifest.ts";
import { findRecoveryPoint } from "../restore/recovery_points.ts";
import { findCachedSnapshot } from "../snapshot/broker_cache.ts";
import { installDatabase } from "./install_database.ts";
import { downloadSnapshot, restoreTempPath } from "../restore/restore.ts";

/** Returns whether the file exists and is empty, as SQLite leaves a new database before the first write. */
export function isEmptyFile(path: string): boolean {
  return statSync(path, { throwIfNoEntry: false })?.size === 0;
}

/**
 * Requests a snapshot from the cluster, downloads it and installs it at `path`.
 * @param path The destination. An application may create a database there during the download.
 * @param from The minimum sequence that the snapshot must include on each shard.
 * @throws MarmotError. On failure nothing is installed, and a later attempt resumes an interrupted download.
 */
export function cloneFromCluster(
  broker: Broker,
  path: string,
  runtime: Pick<Runtime, "clock" | "random" | "log">,
  signal: AbortSignal,
  from: readonly number[] = [],
): Promise<Manifest> {
  return clone(broker, path, runtime, signal, { from, acceptsLastTransfer: false });
}

/** Like `cloneFromCluster`, for a further database of a site, whose only copy may be that of `storeFirstSnapshot`. */
export function cloneMember(broker: Broker, path: string, runtime: Runtime, signal: AbortSignal): Promise<Manifest> {
  return clone(broker, path, runtime, signal, { from: [], acceptsLastTransfer: true });
}

async function clone(
  broker: Broker,
  path: string,
  runtime: Pick<Runtime, "clock" | "random" | "log">,
  signal: AbortSignal,
  { from, acceptsLastTransfer }: { readonly from: readonly number[]; readonly acceptsLastTransfer: boolean },
): Promise<Manifest> {
  const { registry, handover } = broker;
  const to = resolve(path);
  if (!supportsKeys(registry) || handover === undefined) {
    throw new MarmotError(
      "Cannot get the database from the cluster: this broker does not support snapshot transfer.",
      EXIT.usage,
    );
  }
  runtime.log.info("requesting database from the cluster", { to });
  const findStored = async (): Promise<AvailableSnapshot | undefined> => {
    const cached = await findCachedSnapshot(broker, { from, cluster: await readRegistryClusterId(registry) }, signal);
    if (cached !== undefined) return { id: cached, isCached: true };
    const transferred = acceptsLastTransfer ? await findTransferredSnapshot(broker, signal) : undefined;
    return transferred === undefined ? undefined : { id: transferred, isCached: false };
  };
  const findFallback = () => retryBroker(findStored, runtime.clock, signal, BROKER_TIMEOUT_MS);
  const tryDownload = async (path: string, options: TransferOptions) => {
    const { id, isCached } = await requestTransfer(registry, options, runtime, signal);
    const store = withBrokerRetries(isCached ? broker.newest! : handover, runtime.clock);
    try {
      const { snapshot } = await findRecoveryPoint(store, { id }, signal);
      // Keep Marmot's internal tables, so that the new node resumes from the snapshot's cursors.
      await downloadSnapshot(path, snapshot, { store, ...runtime, signal }, () => Promise.resolve());
      return snapshot;
    } catch (error) {
      const isOld = isCached || options.isResuming === true;
      if (!isOld || !(error instanceof MarmotError) || error.exitCode !== EXIT.refused) throw error;
      // The snapshot is damaged or was removed during the download.
      runtime.log.info("cached snapshot is unusable; requesting a new snapshot", { reason: error.message });
      return undefined;
    }
  };
  const download = async (path: string) => {
    const manifest = await tryDownload(path, { from, findFallback, isResuming: existsSync(restoreTempPath(path)) });
    return manifest ?? (await tryDownload(path, { from: undefined, findFallback: () => Promise.resolve(undefined) }))!;
  };
  const downloadPath = `${to}.marmot-fetched`;
  try {
    const manifest = await download(downloadPath);
    await withProgress(runtime, "installing database", () => installDatabase(downloadPath, to, runtime, signal));
    return manifest;
  } finally {
    removeDatabase(downloadPath);
  }
}
