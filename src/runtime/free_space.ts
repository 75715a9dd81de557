/** Reads the free space of a file system before a large write. */
import { statfsSync } from "node:fs";

/** File systems without a fixed capacity report no blocks, and some have no statistics. A failed write then tells. */
export function readFreeBytes(folder: string): number {
  try {
    const { blocks, bavail, bsize } = statfsSync(folder);
    return blocks > 0 && bavail >= 0 ? bavail * bsize : Infinity;
  } catch {
    return Infinity;
  }
}
