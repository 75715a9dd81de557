/** Room on the disk that a broker stores its streams on. */
import { statfs } from "node:fs/promises";

/** With less the broker would fail again at once */
const ROOM_NEEDED_BYTES = 8 * 1024 * 1024;
/** Nothing can be stored in less */
const FULL_BYTES = 64 * 1024;

/** @returns how many bytes this user may still write there */
export async function freeBytes(folder: string): Promise<number> {
  const { bavail, bsize } = await statfs(folder);
  return bavail * bsize;
}

/** Where the system does not say how much is free, there may be enough. */
export async function hasRoom(folder: string, bytes: number = ROOM_NEEDED_BYTES): Promise<boolean> {
  return await freeBytes(folder).catch(() => Infinity) >= bytes;
}

/** nats-server stops storing then, and says so in a log that may be on the same disk. */
export async function isFull(folder: string): Promise<boolean> {
  return !await hasRoom(folder, FULL_BYTES);
}
