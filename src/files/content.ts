/** Copies a file's content between the disk and its chunks, in constant memory and without blocking the node for long. */
import { Buffer } from "node:buffer";
import { createHash, randomUUID } from "node:crypto";
import { chmodSync, constants, lstatSync, rmSync, type Stats, utimesSync } from "node:fs";
import { open } from "node:fs/promises";
import { dirname, join } from "node:path";
import process from "node:process";
import { errorCode } from "../core/errors.ts";
import { createDirectoryDurably } from "../runtime/atomic_file.ts";
import { PRIVATE_FILE_MODE } from "../runtime/files.ts";
import { CHUNK_BYTES, type FileTables, type StoredFile } from "../sqlite/files/file_tables.ts";
import { DIRECTORY_MODE, fingerprintOf, SkippedError, TEMPORARY_PREFIX } from "./directories.ts";

export const PIECE_BYTES = 16 * CHUNK_BYTES;
/** The set-user-ID and set-group-ID bits are never copied. */
export const PERMISSION_BITS = 0o777;
/** Temporary files without this prefix were left by an earlier process. */
export const OWN_TEMPORARY_PREFIX = `${TEMPORARY_PREFIX}${randomUUID().slice(0, 8)}-`;
const READ_FLAGS = constants.O_RDONLY | constants.O_NOFOLLOW | constants.O_NONBLOCK;

export class ChangedError extends SkippedError {
  constructor() {
    super("it changes while it is being copied; Marmot keeps trying");
  }
}

/**
 * Reads a file and returns its digest. It also syncs the file, because damage from a power failure would later pass for
 * a local change.
 * @param consume receives each piece, whose memory is then reused
 * @throws ChangedError if the file no longer matches `stats`
 */
export async function readContent(
  file: string,
  stats: Stats,
  signal: AbortSignal,
  consume?: (piece: Uint8Array, offset: number) => Promise<void>,
): Promise<string> {
  const handle = await open(file, READ_FLAGS).catch((error) => {
    throw errorCode(error) === "ENOENT" ? new ChangedError() : error;
  });
  try {
    if ((await handle.stat()).ino !== stats.ino) throw new ChangedError();
    const hash = createHash("sha256");
    const buffer = Buffer.alloc(Math.min(PIECE_BYTES, stats.size));
    for (let offset = 0; offset < stats.size; offset += PIECE_BYTES) {
      signal.throwIfAborted();
      const piece = buffer.subarray(0, stats.size - offset);
      for (let filled = 0; filled < piece.length;) {
        const { bytesRead } = await handle.read(piece, filled, piece.length - filled, null);
        if (bytesRead === 0) throw new ChangedError();
        filled += bytesRead;
      }
      requireUnchanged(file, stats);
      hash.update(piece);
      await consume?.(piece, offset);
    }
    // Windows cannot sync a read-only descriptor.
    if (process.platform !== "win32") await handle.sync();
    return hash.digest("hex");
  } finally {
    await handle.close();
  }
}

/** @param stats undefined if there was no regular file */
export function requireUnchanged(file: string, stats: Stats | undefined): void {
  const current = lstatSync(file, { throwIfNoEntry: false });
  if ((current?.isFile() ? fingerprintOf(current) : undefined) !== (stats && fingerprintOf(stats))) {
    throw new ChangedError();
  }
}

/** Writes a complete, verified and synced copy next to the file, and returns its path for the caller to rename. */
export async function writeTemporary(
  tables: FileTables,
  stored: StoredFile,
  file: string,
  signal: AbortSignal,
): Promise<string> {
  createDirectoryDurably(dirname(file), DIRECTORY_MODE);
  const temporary = join(dirname(file), OWN_TEMPORARY_PREFIX + randomUUID());
  const handle = await open(temporary, "wx", PRIVATE_FILE_MODE);
  try {
    const hash = createHash("sha256");
    const buffer = Buffer.alloc(Math.max(0, Math.min(PIECE_BYTES, stored.size)));
    for (let offset = 0; offset < stored.size; offset += PIECE_BYTES) {
      signal.throwIfAborted();
      const piece = buffer.subarray(0, stored.size - offset);
      if (!tables.readChunks(stored.version, offset, piece)) break;
      hash.update(piece);
      for (let done = 0; done < piece.length;) {
        done += (await handle.write(piece, done, piece.length - done)).bytesWritten;
      }
    }
    if (hash.digest("hex") !== stored.digest) {
      throw new SkippedError("its stored content is incomplete; if this lasts, run `marmot verify`");
    }
    utimesSync(temporary, stored.modifiedMs / 1000, stored.modifiedMs / 1000);
    chmodSync(temporary, stored.mode & PERMISSION_BITS);
    // The rename syncs too, but would block the node while a large file reaches the disk.
    await handle.sync();
    return temporary;
  } catch (error) {
    rmSync(temporary, { force: true });
    throw error;
  } finally {
    await handle.close();
  }
}
