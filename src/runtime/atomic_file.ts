/** Replaces files atomically and durably. */
import { randomUUID } from "node:crypto";
import { closeSync, fsyncSync, openSync, renameSync, rmSync, writeFileSync } from "node:fs";
import { dirname } from "node:path";
import process from "node:process";
import { errorCode } from "../core/errors.ts";
import { PRIVATE_FILE_MODE } from "./files.ts";

/**
 * Writes a file that by default only its owner can read. Readers see either the old or the new content, even if several
 * processes write concurrently. The new content survives a power failure unless `sync` is false.
 */
export function writeFileAtomic(
  path: string,
  data: string | Uint8Array,
  { sync = true, mode = PRIVATE_FILE_MODE }: { readonly sync?: boolean; readonly mode?: number } = {},
): void {
  const temporary = `${path}.${randomUUID()}.new`;
  try {
    const file = openSync(temporary, "wx", mode);
    try {
      writeFileSync(file, data);
      if (sync) fsyncSync(file);
    } finally {
      closeSync(file);
    }
    renameSync(temporary, path);
  } catch (error) {
    rmSync(temporary, { force: true });
    // Callers suppress repeated errors by their text, which the random name would defeat.
    if (error instanceof Error) error.message = error.message.replaceAll(temporary, `${path}.*.new`);
    throw error;
  }
  if (sync) syncDirectory(dirname(path));
}

/** Makes the creation, renaming and removal of a directory's entries durable. */
export function syncDirectory(path: string): void {
  // Windows cannot sync a directory; NTFS journals its entries.
  if (process.platform === "win32") return;
  const directory = openSync(path, "r");
  try {
    fsyncSync(directory);
  } catch (error) {
    // Some file systems do not support it.
    if (errorCode(error) !== "EINVAL") throw error;
  } finally {
    closeSync(directory);
  }
}
