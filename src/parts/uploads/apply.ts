/** Makes one file on disk follow its row. Every step can be repeated after a crash. */
import { randomUUID } from "node:crypto";
import { lstatSync, readdirSync, rmdirSync, rmSync, type Stats } from "node:fs";
import { copyFile } from "node:fs/promises";
import { dirname, join } from "node:path";
import { createDirectoryDurably, renameDurably, renameSynced, syncDirectorySoon } from "../../runtime/atomic_file.ts";
import type { StoredFile } from "./sqlite/file_tables.ts";
import type { PlacedFile } from "./sqlite/placed_files.ts";
import { createOwnedDirectory, giveToOwner, maySetAttributes, setAttributes } from "./attributes.ts";
import { fallIntoStep } from "./concurrency.ts";
import { type ContentSource, PERMISSION_BITS, readContent, requireUnchanged, writeTemporary } from "./content.ts";
import type { SyncContext } from "./context.ts";
import { fingerprintOf, type Location } from "./directories.ts";
import { requireRoom } from "./space.ts";

/** Writes or deletes the file if its row has changed. If the file has changed too, the row wins and a copy is kept. */
export async function applyFile(context: SyncContext, path: string, hasRewound: boolean): Promise<void> {
  const { directories, tables, placed, signal } = context;
  const stored = tables.find(path);
  if (stored === undefined && placed.find(path) === undefined) return;
  const location = directories.locateFile(path);
  // A deletion also applies to a copy of the file on another volume.
  const known = stored === undefined ? placed.find(path) : findKnown(context, path, location);
  if (stored?.version === known?.version) return;
  const { file, stats } = location;
  if (stats !== undefined) {
    const digest = fingerprintOf(stats) === known?.fingerprint ? known.digest : await readContent(file, stats, signal);
    const adopted = digest === stored?.digest ? adoptFile(stored, file, stats) : undefined;
    if (adopted !== undefined) return recordPlaced(context, stored!, adopted);
    const isOnlyCopy = digest !== stored?.digest &&
      (digest !== known?.digest || known.state !== "confirmed" || hasRewound || tables.hasLostConflict(known.version));
    if (isOnlyCopy) await keepCopy(context, path, file, digest);
  }
  if (stored !== undefined) return recordPlaced(context, stored, await placeFile(context, stored, location, signal));
  if (stats !== undefined) {
    requireUnchanged(file, stats);
    rmSync(file);
    await syncDirectorySoon(dirname(file));
  }
  placed.forget(path);
}

/** Gives a file that has the stored content its permissions and time. Returns undefined if it must be written anew. */
function adoptFile(stored: StoredFile, file: string, stats: Stats): Stats | undefined {
  const mode = stored.mode & PERMISSION_BITS;
  if ((stats.mode & PERMISSION_BITS) === mode && Math.floor(stats.mtimeMs) === stored.modifiedMs) return stats;
  if (stats.nlink > 1 || !maySetAttributes(stats)) return undefined;
  requireUnchanged(file, stats);
  setAttributes(file, mode, stored.modifiedMs);
  return lstatSync(file);
}

/** Writes a stored file in such a way that no reader sees a part of it. */
export async function placeFile(
  source: ContentSource,
  stored: StoredFile,
  location: Location,
  signal: AbortSignal,
): Promise<Stats> {
  const { file } = location;
  if (location.parent !== dirname(file)) createOwnedDirectory(dirname(file), location);
  const temporary = await writeTemporary(source, stored, file, signal);
  try {
    giveToOwner(temporary, location);
    await fallIntoStep();
    const written = lstatSync(temporary);
    requireUnchanged(file, location.stats);
    if (lstatSync(file, { throwIfNoEntry: false })?.isDirectory()) removeEmptyTree(file);
    await renameSynced(temporary, file);
    // The rename changes only the ctime. Any other difference is a new local change.
    return Object.assign(written, { ctimeMs: lstatSync(file).ctimeMs });
  } catch (error) {
    rmSync(temporary, { force: true });
    throw error;
  }
}

/** Returns the record of a file. On another volume, a missing or different file is no local change, so it has none. */
export function findKnown(
  { placed }: SyncContext,
  path: string,
  { stats, volume }: Location,
): PlacedFile | undefined {
  const known = placed.find(path);
  if (known === undefined || known.volume === volume) return known;
  // Some file systems get a new device number at every mount.
  if (stats !== undefined && fingerprintOf(stats) === known.fingerprint) placed.put(path, { ...known, volume });
  else placed.forget(path);
  return placed.find(path);
}

export function recordPlaced({ placed, directories }: SyncContext, stored: StoredFile, stats: Stats): void {
  const { volume } = directories.locate(stored.path);
  placed.put(stored.path, { ...stored, fingerprint: fingerprintOf(stats), volume, state: "confirmed" });
}

async function keepCopy(context: SyncContext, path: string, file: string, digest: string): Promise<void> {
  const copy = join(context.displacedFolder, digest.slice(0, 12), path);
  const temporary = join(context.displacedFolder, randomUUID());
  createDirectoryDurably(dirname(copy));
  requireRoom(dirname(copy), lstatSync(file).size, context.tables.path);
  try {
    await copyFile(file, temporary);
    renameDurably(temporary, copy);
  } finally {
    rmSync(temporary, { force: true });
  }
  context.log.warn("a local file conflicts with the cluster's version, which replaces it; keeping a copy", {
    path,
    copy,
  });
}

/** In format 1, a deleted directory stays on other nodes, where it can be in the way of a new file. */
function removeEmptyTree(directory: string): void {
  for (const entry of readdirSync(directory, { withFileTypes: true })) {
    if (entry.isDirectory()) removeEmptyTree(join(directory, entry.name));
  }
  rmdirSync(directory);
}
