/** Checks the free space on the disk that holds a broker's streams. */
import { statfs } from "node:fs/promises";

/** With less free space, a restarted broker would fail again immediately. */
const ROOM_NEEDED_BYTES = 8 * 1024 * 1024;
/** A disk with less free space is considered full. */
const FULL_BYTES = 64 * 1024;

/** Returns the number of bytes available to the current user on the directory's file system. */
export async function freeBytes(folder: string): Promise<number> {
  const { bavail, bsize } = await statfs(folder);
  return bavail * bsize;
}

/** Returns true if at least `bytes` are free, or if the free space cannot be determined. */
export async function hasRoom(folder: string, bytes: number = ROOM_NEEDED_BYTES): Promise<boolean> {
  return await freeBytes(folder).catch(() => Infinity) >= bytes;
}

/** Returns true if the disk is full. nats-server's log cannot be relied on for this, because it may be on that disk. */
export async function isFull(folder: string): Promise<boolean> {
  return !await hasRoom(folder, FULL_BYTES);
}
