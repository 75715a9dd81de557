/** Reads the free space of a file system. */
import { statfsSync, type StatsFs } from "node:fs";
import { unlessFailing } from "../core/errors.ts";

/** Too little for a typical transaction. */
export const FULL_DISK_BYTES = 65_536;

export function readFreeBytes(folder: string): number {
  const stats = readStatistics(folder);
  return stats === undefined ? Infinity : stats.bavail * stats.bsize;
}

/** True without a free inode, or with less than `minBytes` free. A small volume needs only a quarter of its size. */
export function isNearlyFull(folder: string, minBytes: number): boolean {
  const stats = readStatistics(folder);
  if (stats === undefined) return false;
  return stats.bavail < Math.min(minBytes / stats.bsize, stats.blocks / 4) || (stats.files > 0 && stats.ffree === 0);
}

/** File systems without a fixed capacity report no blocks, and some have no statistics. A failed write then tells. */
function readStatistics(folder: string): StatsFs | undefined {
  const stats = unlessFailing(() => statfsSync(folder));
  return stats && stats.blocks > 0 && stats.bavail >= 0 ? stats : undefined;
}
