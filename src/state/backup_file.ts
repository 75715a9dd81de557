/** Stores what the node knows about the cluster's backup in backup.json, so that commands need no broker to read it. */
import { join } from "node:path";
import { writeFileAtomic } from "../runtime/atomic_file.ts";
import { readIfExists } from "../runtime/files.ts";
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
}

const backupFilePath = ({ folder }: Pick<NodePlace, "folder">) => join(folder, "backup.json");

/** Returns undefined if the node has not written the file yet. */
export function readBackupFile(place: Pick<NodePlace, "folder">): BackupState | undefined {
  const text = readIfExists(backupFilePath(place));
  try {
    return text === undefined ? undefined : JSON.parse(text) as BackupState;
  } catch {
    // The file may be incomplete after a power failure. The node rewrites it when it connects.
    return undefined;
  }
}

export function writeBackupFile(place: Pick<NodePlace, "folder">, state: BackupState): void {
  writeFileAtomic(backupFilePath(place), JSON.stringify(state), { sync: false });
}
