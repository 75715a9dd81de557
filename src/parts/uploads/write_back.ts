/** Spreads the disk writes of a large file over time. In one burst, they would delay every other sync on the disk. */
import { Buffer } from "node:buffer";
import { constants } from "node:fs";
import { loadCLibrary, O_CLOEXEC } from "../../runtime/libc.ts";

/** The path may have become a link or a pipe meanwhile. */
const OPEN_FLAGS = constants.O_RDONLY | constants.O_NOFOLLOW | constants.O_NONBLOCK | O_CLOEXEC;
const SYNC_FILE_RANGE_WRITE = 2;

/**
 * Asks Linux to start writing a part of a file, and returns true if it does. This is only a hint. The caller must still
 * sync the file, which also reports any error. It takes a path, because Deno 2.6 hides a file's descriptor.
 */
export function startWriteBack(path: string, offset: number, length: number): boolean {
  const library = loadCLibrary();
  if (library === undefined) return false;
  const descriptor = library.open(Buffer.from(`${path}\0`), OPEN_FLAGS);
  if (descriptor < 0) return false;
  const status = library.sync_file_range(descriptor, BigInt(offset), BigInt(length), SYNC_FILE_RANGE_WRITE);
  library.close(descriptor);
  return status === 0;
}
