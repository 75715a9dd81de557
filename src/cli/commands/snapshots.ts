/** Implements `marmot snapshot`, `snapshots`, `restore` to a file, and `clone` from a cluster. */
import type { EffectiveConfig } from "../../config/effective.ts";
import type { Log } from "../../core/runtime_interface.ts";
import { systemRuntime } from "../../runtime/system_runtime.ts";
import { readLastSnapshot } from "../../backup/snapshot/scheduler.ts";
import { createSnapshot } from "../../backup/snapshot/create.ts";
import { type Manifest, readManifests } from "../../backup/snapshot/manifest.ts";
import { listRecoveryRanges } from "../../backup/restore/recovery_points.ts";
import { describeUnarchived, formatIncomplete } from "../../backup/restore/completeness.ts";
import { EXIT } from "../../core/errors.ts";
import { formatBytes, SHORT_ID_LENGTH } from "../../core/format.ts";
import { checkDestination, previewRestore, restoreToFile } from "../../backup/restore/restore.ts";
import { replayArchive } from "../../backup/restore/replay.ts";
import { cloneFromCluster, isEmptyFile } from "../../backup/transfer/clone_from_cluster.ts";
import type { Store } from "../../core/store_interface.ts";
import { connectServer } from "../../app/broker_provider.ts";
import { resolveDatabasePaths } from "../../app/join_by_invitation.ts";
import { connectNodeBroker } from "./connect.ts";
import type { RestoreRequest } from "../args/restore.ts";
import { describeMissingPeriod, parseTimeArgument } from "../args/timestamps.ts";
import type { Report } from "./report.ts";

const NO_SNAPSHOTS = "There are no snapshots.";

export interface StoreContext {
  readonly store: Store;
  readonly log: Log;
  readonly signal: AbortSignal;
}

/** `marmot snapshot`: takes a snapshot and returns the text to print. */
export async function snapshot(
  dbPath: string,
  { store, log, signal }: StoreContext,
  toJson: ((value: unknown) => string) | undefined,
): Promise<string> {
  const manifest = await createSnapshot({ dbPath, store, runtime: systemRuntime(log), signal });
  if (toJson !== undefined) return toJson(manifest);
  return [
    `Stored snapshot ${manifest.id} in ${store.description}: ${formatSnapshotSizes(manifest)}.`,
    ...describeOmissions(manifest),
  ].join("\n");
}

/**
 * `marmot snapshots` without a store: lists the snapshots kept in the broker. Returns undefined if no broker is known.
 */
export async function listBrokerSnapshots(
  effective: EffectiveConfig,
  log: Log,
  signal: AbortSignal,
  toJson: ((value: unknown) => string) | undefined,
): Promise<string | undefined> {
  const { dbPath } = effective.config;
  const broker = dbPath !== undefined
    ? await connectNodeBroker(effective, dbPath, signal)
    : effective.config.natsUrl.length > 0
    ? await connectServer(effective, log, signal)
    : undefined;
  if (broker?.newest === undefined) return undefined;
  try {
    const listing = await snapshots({ store: broker.newest, log, signal }, toJson);
    const latestStored = toJson === undefined ? await readLastSnapshot(broker.registry) : undefined;
    if (latestStored === undefined) return listing;
    const storeHint =
      `The nodes store snapshots in ${latestStored.store}, most recently at ${latestStored.time}. Use --store to list them.`;
    return listing === NO_SNAPSHOTS ? storeHint : `${listing}\n${storeHint}`;
  } finally {
    await broker.close();
  }
}

/** `marmot snapshots`: lists the snapshots in a store, followed by any unreadable manifests. */
export async function snapshots(
  { store, signal }: StoreContext,
  toJson: ((value: unknown) => string) | undefined,
): Promise<string> {
  const { manifests, unreadable } = await readManifests(store, signal);
  if (toJson !== undefined) return toJson({ snapshots: manifests, unreadable });
  const clusters = new Set(manifests.map(({ cluster }) => cluster));
  const clusterSuffix = ({ cluster }: Manifest) =>
    clusters.size > 1 ? `  cluster ${cluster?.slice(0, SHORT_ID_LENGTH)}` : "";
  const lines = manifests.map((manifest) =>
    `${manifest.id}  ${manifest.database}  ${formatSnapshotSizes(manifest)}${clusterSuffix(manifest)}`
  );
  return [...lines.length === 0 ? [NO_SNAPSHOTS] : lines, ...unreadable].join("\n");
}

/** `marmot restore --to FILE`: restores a backup. */
export async function restore(
  { store, log, signal }: StoreContext,
  request: RestoreRequest,
): Promise<Report> {
  const { to, at, snapshot: id, clusterId: cluster, force, dryRun } = request;
  const wanted = { id, at: at === undefined ? undefined : parseTimeArgument("--at", at), cluster };
  const runtime = systemRuntime(log);
  const restored = dryRun ? await previewRestore(store, wanted, signal) : await restoreToFile({
    store,
    to,
    target: wanted,
    force,
    replay: (tempPath, messages) => replayArchive(tempPath, messages, runtime),
    runtime,
    signal,
  });
  const { snapshot, time, incomplete } = restored;
  const missing = wanted.at === undefined ? undefined : describeMissingPeriod(wanted.at, restored.until);
  if (missing !== undefined) log.warn(missing);
  if (restored.cutOff !== undefined) log.warn(describeArchiveGap(restored.time, restored.cutOff));
  const verb = dryRun ? "Would restore" : "Restored";
  const isComplete = incomplete.length === 0 && restored.cutOff === undefined;
  const lines = [
    `${verb} ${to} ${isComplete ? "as it was at" : "INCOMPLETELY, up to"} ${time} (${snapshot.id}): ${
      formatSnapshotSizes(snapshot)
    }.`,
    ...describeOmissions({ ...snapshot, behind: [] }),
    ...describeUnarchived(snapshot),
  ];
  if (incomplete.length > 0) {
    const advice =
      "For a consistent state, choose another time with --at, or use --snapshot with an ID from `marmot snapshots`.";
    lines.push("These tables are incomplete or stale:", formatIncomplete(incomplete), advice);
  }
  const { until, cutOff } = restored;
  const json = {
    to,
    dryRun,
    time,
    snapshot: snapshot.id,
    complete: isComplete,
    incomplete,
    until,
    cutOff,
    emptied: snapshot.emptied,
    notes: describeUnarchived(snapshot),
  };
  return { text: lines.join("\n"), json, exitCode: isComplete ? EXIT.ok : EXIT.incomplete };
}

function describeArchiveGap(time: string, until: string): string {
  return `the archive has a gap: changes written between ${time} and ${until} are NOT in the restored database, ` +
    "although some of them are in the store. If a node is still available, start it with --store to archive the changes " +
    "that remain in the streams, then restore again";
}

/** `marmot restore --list`: lists the recovery points in a store. */
export async function listRecoveryPoints({ store, signal }: StoreContext): Promise<Report> {
  const spans = await listRecoveryRanges(store, signal);
  const clusters = new Set(spans.map(({ cluster }) => cluster));
  const lines = spans.map(({ from, to, cluster, snapshot }) => {
    const clusterSuffix = clusters.size > 1 ? `  cluster ${cluster?.slice(0, SHORT_ID_LENGTH)}` : "";
    return (snapshot === undefined ? `any time from ${from} to ${to}` : `${from}  --snapshot ${snapshot}`) +
      clusterSuffix;
  });
  const ranges = spans.map(({ from, to, cluster, snapshot }) => ({ from, to, cluster, snapshot }));
  return { text: lines.length === 0 ? NO_SNAPSHOTS : lines.join("\n"), json: { ranges } };
}

/** `marmot clone` without a source database: downloads the database for a new node from the cluster. */
export async function downloadClone(
  effective: EffectiveConfig,
  to: string,
  log: Log,
  signal: AbortSignal,
): Promise<Report> {
  const { dbPath } = resolveDatabasePaths(to);
  if (!isEmptyFile(dbPath)) checkDestination(dbPath, false);
  const broker = await connectServer(effective, log, signal);
  try {
    const manifest = await cloneFromCluster(broker, dbPath, systemRuntime(log), signal);
    const { bytes, emptied, behind } = manifest;
    const text = [`Created ${to}: ${formatBytes(bytes)}.`, ...describeOmissions(manifest)].join("\n");
    return { text, json: { to, bytes, emptied, behind } };
  } finally {
    await broker.close();
  }
}

function formatSnapshotSizes({ bytes, stored }: Manifest): string {
  return `${formatBytes(bytes)}, ${formatBytes(stored)} in the store`;
}

function describeOmissions({ emptied, behind }: Manifest): string[] {
  const notes: string[] = [];
  if (emptied.length > 0) {
    notes.push(`These tables are not replicated and are empty in the snapshot: ${emptied.join(", ")}`);
  }
  if (behind.length > 0) {
    notes.push(`These tables lack changes from other nodes that were waiting for a migration: ${behind.join(", ")}`);
  }
  return notes;
}
