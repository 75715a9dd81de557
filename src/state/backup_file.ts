/** Stores what the node knows about the cluster's backup in backup.json, so that commands need no broker to read it. */
import { join } from "node:path";
import { isBrokerOutage, msSince, type Problem } from "../core/problems.ts";
import { writeFileAtomic } from "../runtime/atomic_file.ts";
import { readReportFile } from "../runtime/files.ts";
import { type NodePlace } from "./data_directory.ts";

/** The contents of backup.json. Times are in ISO 8601 format. */
export interface BackupState {
  /** True if this node has a store. */
  readonly hasStore: boolean;
  /** The snapshot interval of the node that takes the snapshots. */
  readonly everyMs: number;
  /** The cluster's last snapshot in a store. */
  readonly snapshot?: { readonly time: string; readonly store: string } | undefined;
  /** The time up to which the backup has every change. Absent before the first snapshot. */
  readonly restorableUntil?: string | undefined;
  /** The last archived sequence of each shard. */
  readonly archived?: readonly number[] | undefined;
  /** The number of later snapshots that were skipped because the archive had all changes. */
  readonly skipped?: number | undefined;
  /** When this node first noticed that it has changes that follow the last stored or skipped snapshot. */
  readonly behindSince?: string | undefined;
  /** Whether the nodes with a store have all stopped, or none is left. Absent if one may be running. */
  readonly writers?: "stopped" | "none" | undefined;
  /** When this node last saw the archive advance, or started to watch it. Absent if no node reports on the archive. */
  readonly advancedAt?: string | undefined;
}

/** Why the backup does not receive new changes. The property names and causes appear in JSON output. */
export interface BackupStop {
  readonly cause: "broker" | "failing" | "no_store" | "stopped" | "silent";
  readonly since: string;
}

/** An idle archive advances every minute, and another node takes over from a lost archiver in half a minute. */
const MAX_SILENCE_MS = 180_000;

export const BACKUP_STOP_REASONS: Record<BackupStop["cause"], string> = {
  broker: "the broker is unavailable",
  failing: "this node cannot write the backup",
  no_store: "no node has --store any more",
  stopped: "every node with --store is stopped",
  silent: "no node with --store has archived changes recently",
};

/** Returns undefined if the backup is current, or if there has never been one. */
export function findBackupStop(state: BackupState | undefined, problems: readonly Problem[]): BackupStop | undefined {
  const failure = problems.find(({ code }) => code === "backup_failing");
  const outage = problems.find(isBrokerOutage);
  if (outage !== undefined && (state?.hasStore || state?.snapshot)) return { cause: "broker", since: outage.since };
  if (failure !== undefined) return { cause: "failing", since: failure.since };
  if (state?.restorableUntil === undefined) return undefined;
  const { writers, restorableUntil, advancedAt } = state;
  if (writers === "none") return { cause: "no_store", since: restorableUntil };
  if (writers === "stopped") return { cause: "stopped", since: advancedAt ?? restorableUntil };
  return advancedAt && msSince(advancedAt) > MAX_SILENCE_MS ? { cause: "silent", since: advancedAt } : undefined;
}

const backupFilePath = ({ folder }: Pick<NodePlace, "folder">) => join(folder, "backup.json");

/** Returns undefined if the node has not written the file yet. */
export function readBackupFile(place: Pick<NodePlace, "folder">): BackupState | undefined {
  return readReportFile<BackupState>(backupFilePath(place));
}

export function writeBackupFile(place: Pick<NodePlace, "folder">, state: BackupState): void {
  writeFileAtomic(backupFilePath(place), JSON.stringify(state), { sync: false });
}
