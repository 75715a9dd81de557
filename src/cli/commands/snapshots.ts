/** Implements `marmot snapshot`, `snapshots`, `restore` to a file, and `clone` from a cluster. */
import type { EffectiveConfig } from "../../config/effective.ts";
import type { Log } from "../../core/runtime_interface.ts";
import { systemRuntime } from "../../runtime/system_runtime.ts";
import { lastMade } from "../../backup/snapshot/scheduler.ts";
import { makeSnapshot } from "../../backup/snapshot/create.ts";
import { type Manifest, readManifests } from "../../backup/snapshot/manifest.ts";
import { listMoments, SHOWN_ID } from "../../backup/restore/recovery_points.ts";
import { describeUnarchived, formatIncomplete } from "../../backup/restore/completeness.ts";
import { EXIT, type ExitCode } from "../../core/errors.ts";
import { previewRestore, requireFree, restoreMoment } from "../../backup/restore/restore.ts";
import { replay } from "../../backup/restore/replay.ts";
import { cloneFromCluster, isEmpty } from "../../backup/transfer/clone_from_cluster.ts";
import type { Store } from "../../core/store_interface.ts";
import { connectServer } from "../../app/broker_provider.ts";
import { placeOf } from "../../app/join_by_invitation.ts";
import { connectOwnBroker } from "./connect.ts";
import type { RestoreRequest } from "../args/restore.ts";
import { missingUntil, timeOf } from "../args/timestamps.ts";

const NONE = "There are no snapshots.";

export interface Surroundings {
  readonly store: Store;
  readonly log: Log;
  readonly signal: AbortSignal;
}

/** `marmot snapshot`: takes a snapshot and returns the text to print. */
export async function snapshot(
  dbPath: string,
  { store, log, signal }: Surroundings,
  toJson: ((value: unknown) => string) | undefined,
): Promise<string> {
  const made = await makeSnapshot({ dbPath, store, runtime: systemRuntime(log), signal });
  if (toJson !== undefined) return toJson(made);
  return [`Stored snapshot ${made.id} in ${store.description}: ${sizesOf(made)}.`, ...notesOf(made)].join("\n");
}

/**
 * `marmot snapshots` without a store: lists the snapshots kept in the broker. Returns undefined if no broker is known.
 */
export async function snapshotsOfBroker(
  effective: EffectiveConfig,
  log: Log,
  signal: AbortSignal,
  toJson: ((value: unknown) => string) | undefined,
): Promise<string | undefined> {
  const { dbPath } = effective.config;
  const broker = dbPath !== undefined
    ? await connectOwnBroker(effective, dbPath, signal)
    : effective.config.natsUrl.length > 0
    ? await connectServer(effective, log, signal)
    : undefined;
  if (broker?.newest === undefined) return undefined;
  try {
    const kept = await snapshots({ store: broker.newest, log, signal }, toJson);
    const made = toJson === undefined ? await lastMade(broker.registry) : undefined;
    if (made === undefined) return kept;
    const elsewhere =
      `The nodes store snapshots in ${made.store}, most recently at ${made.time}. Use --store to list them.`;
    return kept === NONE ? elsewhere : `${kept}\n${elsewhere}`;
  } finally {
    await broker.close();
  }
}

/** `marmot snapshots`: lists the snapshots in a store, followed by any unreadable manifests. */
export async function snapshots(
  { store, signal }: Surroundings,
  toJson: ((value: unknown) => string) | undefined,
): Promise<string> {
  const { manifests, unreadable } = await readManifests(store, signal);
  if (toJson !== undefined) return toJson({ snapshots: manifests, unreadable });
  const clusters = new Set(manifests.map(({ cluster }) => cluster));
  const ofSeveral = ({ cluster }: Manifest) => clusters.size > 1 ? `  cluster ${cluster?.slice(0, SHOWN_ID)}` : "";
  const lines = manifests.map((manifest) =>
    `${manifest.id}  ${manifest.database}  ${sizesOf(manifest)}${ofSeveral(manifest)}`
  );
  return [...lines.length === 0 ? [NONE] : lines, ...unreadable].join("\n");
}

/** `marmot restore --to FILE`: restores a backup and returns the text to print and the exit code. */
export async function restore(
  { store, log, signal }: Surroundings,
  request: RestoreRequest,
): Promise<{ text: string; exitCode: ExitCode }> {
  const { to, at, snapshot: id, clusterId: cluster, force, dryRun } = request;
  const wanted = { id, at: at === undefined ? undefined : timeOf("--at", at), cluster };
  const runtime = systemRuntime(log);
  const restored = dryRun ? await previewRestore(store, wanted, signal) : await restoreMoment({
    store,
    to,
    wanted,
    force,
    replay: (draft, messages) => replay(draft, messages, runtime),
    runtime,
    signal,
  });
  const { snapshot, time, incomplete } = restored;
  const missing = wanted.at === undefined ? undefined : missingUntil(wanted.at, restored.until);
  if (missing !== undefined) log.warn(missing);
  if (restored.cutOff !== undefined) log.warn(cutOff(restored.time, restored.cutOff));
  const done = dryRun ? "Would restore" : "Restored";
  const isComplete = incomplete.length === 0 && restored.cutOff === undefined;
  const lines = [
    `${done} ${to} ${isComplete ? "as it was at" : "INCOMPLETELY, up to"} ${time} (${snapshot.id}): ${
      sizesOf(snapshot)
    }.`,
    ...notesOf({ ...snapshot, behind: [] }),
    ...describeUnarchived(snapshot),
  ];
  if (incomplete.length > 0) {
    const advice =
      "For a consistent state, choose another time with --at, or use --snapshot with an ID from `marmot snapshots`.";
    lines.push("These tables are incomplete or stale:", formatIncomplete(incomplete), advice);
  }
  return { text: lines.join("\n"), exitCode: isComplete ? EXIT.ok : EXIT.incomplete };
}

function cutOff(time: string, until: string): string {
  return `the archive has a gap: changes written between ${time} and ${until} are NOT in the restored database, ` +
    "although some of them are in the store. If a node is still available, start it with --store to archive the changes " +
    "that remain in the streams, then restore again";
}

/** `marmot restore --list`: lists the recovery points in a store. */
export async function moments({ store, signal }: Surroundings): Promise<string> {
  const spans = await listMoments(store, signal);
  const clusters = new Set(spans.map(({ cluster }) => cluster));
  const lines = spans.map(({ from, to, cluster, snapshot }) => {
    const ofCluster = clusters.size > 1 ? `  cluster ${cluster?.slice(0, SHOWN_ID)}` : "";
    return (snapshot === undefined ? `any time from ${from} to ${to}` : `${from}  --snapshot ${snapshot}`) + ofCluster;
  });
  return lines.length === 0 ? NONE : lines.join("\n");
}

/** `marmot clone` without a source database: downloads the database for a new node from the cluster. */
export async function cloneOfCluster(
  effective: EffectiveConfig,
  to: string,
  log: Log,
  signal: AbortSignal,
): Promise<string> {
  const { dbPath } = placeOf(to);
  if (!isEmpty(dbPath)) requireFree(dbPath, false);
  const broker = await connectServer(effective, log, signal);
  try {
    const manifest = await cloneFromCluster(broker, dbPath, systemRuntime(log), signal);
    return [`Created ${to}: ${shortSize(manifest.bytes)}.`, ...notesOf(manifest)].join("\n");
  } finally {
    await broker.close();
  }
}

function sizesOf({ bytes, stored }: Manifest): string {
  return `${shortSize(bytes)}, ${shortSize(stored)} in the store`;
}

const STEP = 1_000;
const UNITS = ["B", "KB", "MB", "GB", "TB"];

/** Formats a size with three significant digits and a decimal unit, such as "1.4 MB". */
function shortSize(bytes: number): string {
  const power = Math.min(UNITS.length - 1, Math.floor(Math.log(Math.max(1, bytes)) / Math.log(STEP)));
  return `${Number((bytes / STEP ** power).toPrecision(3))} ${UNITS[power]}`;
}

function notesOf({ emptied, behind }: Manifest): string[] {
  const notes: string[] = [];
  if (emptied.length > 0) {
    notes.push(`These tables are not replicated and are empty in the snapshot: ${emptied.join(", ")}`);
  }
  if (behind.length > 0) {
    notes.push(`These tables lack changes from other nodes that were waiting for a migration: ${behind.join(", ")}`);
  }
  return notes;
}
