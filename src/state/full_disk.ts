/** Detects a full disk without the node's help, because it cannot write the problem to its status file. */
import { FULL_DISK_BYTES, isNearlyFull, readFreeBytes } from "../runtime/free_space.ts";
import type { NodePlace } from "./data_directory.ts";

/** Returns a description of the problem if the database or its data directory is on a full disk. */
export function findFullDisk({ dbPath, folder }: NodePlace): string | undefined {
  const path = [dbPath, folder].find((path) => isNearlyFull(path, FULL_DISK_BYTES));
  if (path === undefined) return undefined;
  const shortage = readFreeBytes(path) < FULL_DISK_BYTES ? `under ${FULL_DISK_BYTES} bytes free` : "no free inodes";
  return `the disk is full (${shortage} at ${path}); delete files or enlarge the volume`;
}
