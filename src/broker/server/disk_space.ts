/** Checks the free space on the disk that holds a broker's streams. */
import { statfs } from "node:fs/promises";

/** With less free space, a restarted broker would fail again immediately. */
const MIN_RESTART_FREE_BYTES = 8 * 1024 * 1024;
/** A disk with less free space is considered full. */
const DISK_FULL_THRESHOLD_BYTES = 64 * 1024;

/** Returns the number of bytes available to the current user on the directory's file system. */
export async function readFreeBytes(folder: string): Promise<number> {
  const { bavail, bsize } = await statfs(folder);
  return bavail * bsize;
}

/** Returns true if at least `bytes` are free, or if the free space cannot be determined. */
export async function hasFreeSpace(folder: string, bytes: number = MIN_RESTART_FREE_BYTES): Promise<boolean> {
  return await readFreeBytes(folder).catch(() => Infinity) >= bytes;
}

/** Returns true if the disk is full. nats-server's log cannot be relied on for this, because it may be on that disk. */
export async function isDiskFull(folder: string): Promise<boolean> {
  return !await hasFreeSpace(folder, DISK_FULL_THRESHOLD_BYTES);
}
