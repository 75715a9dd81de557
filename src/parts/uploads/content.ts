/** Copies a file's content between the disk and its chunks or blocks, in constant memory and without long pauses. */
import { Buffer } from "node:buffer";
import { createHash, randomUUID } from "node:crypto";
import {
  closeSync,
  constants,
  fchmodSync,
  fstatSync,
  fsync,
  futimesSync,
  lstatSync,
  openSync,
  readSync,
  type Stats,
  writeSync,
} from "node:fs";
import { basename, dirname, join } from "node:path";
import process from "node:process";
import { promisify } from "node:util";
import { errorCode } from "../../core/errors.ts";
import { createDirectoryDurably } from "../../runtime/atomic_file.ts";
import { collectBuffers } from "../../runtime/buffer_collector.ts";
import { rmSync } from "../../runtime/file_entries.ts";
import { closeOnExit, HAS_MODES, PRIVATE_FILE_MODE } from "../../runtime/files.ts";
import { startWriteBack } from "./write_back.ts";
import type { FileTables, StoredFile } from "./sqlite/file_tables.ts";
import { BLOCK_BYTES, type BlockStore } from "./block_store.ts";
import { waitForTurn } from "./concurrency.ts";
import { DIRECTORY_MODE, fingerprintOf, SkippedError, TEMPORARY_PREFIX } from "./directories.ts";
import { requireRoom } from "./space.ts";

/** The set-user-ID and set-group-ID bits are never copied. */
export const PERMISSION_BITS = 0o777;
/** The modes of what is created on a system that has none. The directory of `--files` still limits the access. */
const USUAL_MODES = { file: 0o644, directory: 0o755 };
/** Temporary files without this prefix were left by an earlier process. */
export const OWN_TEMPORARY_PREFIX = `${TEMPORARY_PREFIX}${randomUUID().slice(0, 8)}-`;
const READ_FLAGS = constants.O_RDONLY | constants.O_NOFOLLOW | constants.O_NONBLOCK;

const syncDescriptor = promisify(fsync);

export interface ContentSource {
  readonly tables: FileTables;
  readonly blocks: { readonly store: BlockStore; obtain?(digests: readonly string[]): Promise<void> };
}

export class ChangedError extends SkippedError {
  constructor() {
    super("it changes while it is being copied; Marmot keeps trying");
  }
}

/** Returns the mode for the row of a file or directory. Where the system has none, the stored one stays. */
export function chooseRowMode(stats: Stats, stored: StoredFile | undefined, bits: number = PERMISSION_BITS): number {
  if (HAS_MODES) return stats.mode & bits;
  return stored?.mode ?? USUAL_MODES[stats.isDirectory() ? "directory" : "file"];
}

/**
 * Reads a file and returns its digest. It also syncs the file, because damage from a power failure would later pass for
 * a local change.
 * @param consume receives each block
 * @throws ChangedError if the file no longer matches `stats`
 */
export async function readContent(
  file: string,
  stats: Stats,
  signal: AbortSignal,
  consume?: (piece: Uint8Array, offset: number) => Promise<void>,
): Promise<string> {
  using opened = closeOnExit(openForReading(file));
  if (fstatSync(opened.descriptor).ino !== stats.ino) throw new ChangedError();
  const isTemporary = basename(file).startsWith(TEMPORARY_PREFIX);
  const hash = createHash("sha256");
  for (let offset = 0; offset < stats.size; offset += BLOCK_BYTES) {
    if (offset > 0) await waitForTurn();
    signal.throwIfAborted();
    const piece = Buffer.alloc(Math.min(BLOCK_BYTES, stats.size - offset));
    for (let filled = 0; filled < piece.length;) {
      const bytesRead = readSync(opened.descriptor, piece, filled, piece.length - filled, null);
      if (bytesRead === 0) throw new ChangedError();
      filled += bytesRead;
    }
    requireUnchanged(file, stats);
    if (stats.size > BLOCK_BYTES && !isTemporary) startWriteBack(file, offset, piece.length);
    hash.update(piece);
    await consume?.(piece, offset);
  }
  if (!isTemporary) await syncSource(opened.descriptor);
  return hash.digest("hex");
}

export async function syncSource(descriptor: number): Promise<void> {
  // Windows cannot sync a read-only descriptor.
  if (process.platform !== "win32") await syncDescriptor(descriptor);
}

/** Converts a time for `utimes`. Half a millisecond keeps that from rounding down to the previous one. */
export function toSeconds(timeMs: number): number {
  return (timeMs + 0.5) / 1000;
}

export function openForReading(file: string): number {
  try {
    return openSync(file, READ_FLAGS);
  } catch (error) {
    throw errorCode(error) === "ENOENT" ? new ChangedError() : error;
  }
}

/** Yields a stored file block by block, and ends early if one is missing. The caller verifies the whole. */
export async function* readStored(
  { tables, blocks }: ContentSource,
  { version, size }: StoredFile,
): AsyncGenerator<Uint8Array> {
  let digests: string[] | undefined;
  for (let offset = 0; offset < size; offset += BLOCK_BYTES) {
    if (offset > 0) await waitForTurn();
    if (digests === undefined) {
      const piece = Buffer.alloc(Math.min(BLOCK_BYTES, size - offset));
      if (tables.readChunks(version, offset, piece)) {
        yield piece;
        continue;
      }
      // A conversion can replace the chunks at any time.
      digests = tables.findBlocks(version) ?? [];
      await blocks.obtain?.(digests);
    }
    const digest = digests[offset / BLOCK_BYTES];
    const block = digest === undefined ? undefined : await blocks.store.readUnverified(digest);
    if (block === undefined) return;
    yield block;
  }
}

/** Returns true if a block was damaged, and has been removed so that it can be fetched again. */
async function removeDamagedBlocks({ tables, blocks }: ContentSource, { version }: StoredFile): Promise<boolean> {
  let hasRemoved = false;
  for (const digest of tables.findBlocks(version) ?? []) {
    if (blocks.store.has(digest) && await blocks.store.read(digest) === undefined) hasRemoved = true;
  }
  return hasRemoved;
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
  source: ContentSource,
  stored: StoredFile,
  file: string,
  signal: AbortSignal,
): Promise<string> {
  createDirectoryDurably(dirname(file), DIRECTORY_MODE);
  const temporary = join(dirname(file), OWN_TEMPORARY_PREFIX + randomUUID());
  const descriptor = openSync(temporary, "wx", PRIVATE_FILE_MODE);
  try {
    const copy = () => copyStored(source, stored, dirname(file), descriptor, signal);
    if (!await copy() && !(await removeDamagedBlocks(source, stored) && await copy())) {
      throw new SkippedError("its stored content is incomplete; if this lasts, run `marmot verify`");
    }
    const seconds = toSeconds(stored.modifiedMs);
    futimesSync(descriptor, seconds, seconds);
    // Windows could only make the file read-only, and would then refuse to replace it.
    if (HAS_MODES) fchmodSync(descriptor, stored.mode & PERMISSION_BITS);
    await syncDescriptor(descriptor);
    return temporary;
  } catch (error) {
    rmSync(temporary, { force: true });
    throw error;
  } finally {
    closeSync(descriptor);
  }
}

/** Returns false if the content does not match the row. */
async function copyStored(
  source: ContentSource,
  stored: StoredFile,
  folder: string,
  descriptor: number,
  signal: AbortSignal,
): Promise<boolean> {
  const hash = createHash("sha256");
  let offset = 0;
  for await (const piece of readStored(source, stored)) {
    signal.throwIfAborted();
    if (offset + piece.length > stored.size) return false;
    requireRoom(folder, stored.size - offset, source.tables.path);
    hash.update(piece);
    for (let done = 0; done < piece.length;) {
      done += writeSync(descriptor, piece, done, piece.length - done, offset + done);
    }
    offset += piece.length;
    collectBuffers(piece.length);
    // A copy that outruns the disk would delay the broker's syncs, and with them every write.
    if (offset < stored.size) await syncDescriptor(descriptor);
  }
  return hash.digest("hex") === stored.digest;
}
