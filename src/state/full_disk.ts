/** Detects a full disk from outside the node, which cannot write the problem to its status file. */
import { statfsSync } from "node:fs";
import { unlessFailing } from "../core/errors.ts";
import type { NodePlace } from "./data_directory.ts";

/** Too little for a typical transaction. */
const MIN_FREE_BYTES = 64 * 1024;

/** Returns a description of the problem if the database or its data directory is on a full disk. */
export function findFullDisk({ dbPath, folder }: NodePlace): string | undefined {
  for (const path of [dbPath, folder]) {
    const shortage = describeShortage(path);
    if (shortage !== undefined) return `the disk is full (${shortage} at ${path}); delete files or enlarge the volume`;
  }
  return undefined;
}

function describeShortage(path: string): string | undefined {
  const stats = unlessFailing(() => statfsSync(path));
  // The data directory does not exist yet, or the file system has no statistics. Neither indicates a full disk.
  if (stats === undefined) return undefined;
  // File systems without a fixed capacity report totals of zero.
  const { blocks, bavail, bsize, files, ffree } = stats;
  if (blocks > 0 && bavail >= 0 && bavail * bsize < MIN_FREE_BYTES) return `under ${MIN_FREE_BYTES} bytes free`;
  return files > 0 && ffree === 0 ? "no free inodes" : undefined;
}
