/**
 * Keeps backup.json current on every node, including those without a store, so that any node can tell when the backup
 * has stopped. The registry is read only after a notification.
 */
import { SNAPSHOT_KEY, type SnapshotPlan, type SnapshotRecord } from "../snapshot/scheduler.ts";
import type { Registry } from "../core/broker_interface.ts";
import { supportsWatch } from "../core/registry_client.ts";
import { runTask } from "../core/task_runner.ts";
import { type BackupState, readBackupFile, writeBackupFile } from "../state/backup_file.ts";
import { WATERMARK_KEY } from "../cluster/archive_progress.ts";
import { type NodeReport, STORE_REPORT_FEATURE } from "../cluster/node_report.ts";
import { NODES_KEY } from "../cluster/status_poll.ts";
import type { NodeContext } from "./context.ts";

/** The cursors are compared with the last snapshot once per snapshot interval, but not more often than this. */
const MIN_INTERVAL_MS = 600_000;
/** Older versions do not record their interval. A long one avoids false alarms during an upgrade. */
const ASSUMED_INTERVAL_MS = 24 * 3_600_000;

interface ObserverContext extends Pick<NodeContext, "place" | "runtime" | "signal"> {
  cursors(): readonly number[];
}

/** Runs until the signal is aborted. */
export async function observeBackup(
  registry: Registry,
  plan: Pick<SnapshotPlan, "everyMs"> | undefined,
  { place, runtime, signal, cursors }: ObserverContext,
): Promise<void> {
  if (!supportsWatch(registry)) return;
  let advance: { readonly progress: string; readonly at: string } | undefined;
  const run = async () => {
    const record = await SNAPSHOT_KEY.getWatched(registry);
    const watermark = await WATERMARK_KEY.getWatched(registry);
    const until = Math.max(watermark?.time ?? 0, record.time);
    // The local clock times the silence, because the other nodes' clocks may differ.
    const progress = JSON.stringify([watermark, record.time]);
    if (advance?.progress !== progress) advance = { progress, at: new Date().toISOString() };
    const writers = plan || registry.isDevice ? undefined : findStoreWriters(await NODES_KEY.getWatched(registry));
    const previous = readBackupFile(place);
    const state = {
      ...deriveState(record, plan, cursors(), previous),
      restorableUntil: until > 0 ? new Date(until).toISOString() : undefined,
      archived: watermark?.positions,
      writers,
      advancedAt: watermark && advance.at,
    };
    if (JSON.stringify(state) !== JSON.stringify(previous)) writeBackupFile(place, state);
    return Math.min(Math.max(state.everyMs, MIN_INTERVAL_MS), ASSUMED_INTERVAL_MS);
  };
  const wakeOn = [SNAPSHOT_KEY.writes(registry), WATERMARK_KEY.writes(registry), NODES_KEY.writes(registry)];
  await runTask({ name: "record the state of the backup", wakeOn, run }, { runtime, signal });
}

function findStoreWriters(nodes: readonly NodeReport[]): BackupState["writers"] {
  const writers = nodes.filter(({ backup, features }) => backup || !features?.includes(STORE_REPORT_FEATURE));
  if (writers.length === 0) return "none";
  return writers.every(({ call }) => call === null) ? "stopped" : undefined;
}

function deriveState(
  record: SnapshotRecord,
  plan: Pick<SnapshotPlan, "everyMs"> | undefined,
  cursors: readonly number[],
  previous: BackupState | undefined,
): BackupState {
  const { id, time, store = "the store", skipped } = record;
  const { positions, everyMs } = skipped ?? record;
  const snapshot = id === undefined ? undefined : { time: new Date(time).toISOString(), store };
  const isBehind = snapshot === undefined
    ? plan !== undefined
    : cursors.some((cursor, shard) => cursor > (positions[shard] ?? 0));
  const isSame = previous?.snapshot?.time === snapshot?.time && previous?.skipped === skipped?.count;
  const knownSince = isSame ? previous?.behindSince : undefined;
  return {
    hasStore: plan !== undefined,
    everyMs: everyMs ?? plan?.everyMs ?? ASSUMED_INTERVAL_MS,
    snapshot,
    skipped: skipped?.count,
    behindSince: knownSince ?? (isBehind ? new Date().toISOString() : undefined),
  };
}
