/** Whether a disk has room for the streams that are to move there: one that fills up stops whatever else uses it, too. */
import { readdir, stat } from "node:fs/promises";
import { join } from "node:path";
import { freeBytes } from "../server/disk_space.ts";

/** A stream arrives as one file, and is unpacked beside it */
const COPIES = 2;
/** for what is written meanwhile */
const SPARE_BYTES = 64 * 1024 * 1024;
const MIB = 1024 * 1024;

/** @returns how many bytes the files in a folder have */
export async function bytesIn(folder: string): Promise<number> {
  const entries = await readdir(folder, { recursive: true, withFileTypes: true });
  const files = entries.filter((entry) => entry.isFile()).map((entry) => join(entry.parentPath, entry.name));
  // the server removes some meanwhile
  const sizes = await Promise.all(files.map((path) => stat(path).then(({ size }) => size, () => 0)));
  return sizes.reduce((sum, size) => sum + size, 0);
}

/** @throws Error when the disk of the folder has too little room for streams of that size */
export async function requireRoom(folder: string, bytes: number): Promise<void> {
  const [free, needed] = [await freeBytes(folder), bytes * COPIES + SPARE_BYTES];
  if (free >= needed) return;
  const [has, wants] = [Math.floor(free / MIB), Math.ceil(needed / MIB)];
  throw new Error(`the disk of ${folder} has ${has} MiB free, and the streams of the cluster need ${wants} MiB`);
}
