/** Makes one file on disk follow its row. Every step can be repeated after a crash. */
import { randomUUID } from "node:crypto";
import { lstatSync, readdirSync, type Stats } from "node:fs";
import { copyFile } from "node:fs/promises";
import { dirname, join } from "node:path";
import { unlessFailing } from "../../core/errors.ts";
import { sha256Hex } from "../../core/sha256.ts";
import { createDirectoryDurably, renameDurably, renameSynced, syncDirectorySoon } from "../../runtime/atomic_file.ts";
import { rmdirSync, rmSync } from "../../runtime/file_entries.ts";
import type { StoredFile } from "./sqlite/file_tables.ts";
import type { PlacedFile } from "./sqlite/placed_files.ts";
import { createOwnedDirectory, giveToOwner, maySetAttributes, setAttributes } from "./attributes.ts";
import { fallIntoStep } from "./concurrency.ts";
import {
  chooseRowMode,
  type ContentSource,
  PERMISSION_BITS,
  readContent,
  requireUnchanged,
  writeTemporary,
} from "./content.ts";
import type { SyncContext } from "./context.ts";
import { isDatabase, isPartlyWritten, listJournalFiles, statWal } from "./database_files.ts";
import { DivergedDatabaseError, fingerprintFile, isDirectoryPath, isFileError, type Location } from "./directories.ts";
import { requireRoom } from "./space.ts";

/**
 * Writes or deletes the file if its row has changed. If the file has changed too, the row wins and a copy is kept.
 * @throws DivergedDatabaseError for a database whose contents the cluster has never stored
 */
export async function applyFile(context: SyncContext, path: string, hasRewound: boolean): Promise<void> {
  const { directories, databases, tables, placed, signal } = context;
  const [stored, recorded] = [tables.find(path), placed.find(path)];
  if (stored === undefined && recorded === undefined) return;
  const location = directories.locateFile(path);
  // A deletion also applies to a copy of the file on another volume.
  const known = stored === undefined ? recorded : findKnown(context, path, location);
  if (stored?.version === known?.version) return;
  const { file, stats } = location;
  if (stats !== undefined) {
    const isSkipped = known?.state === "skipped";
    // The commits of an open database cannot be undone, and their outcome was unknown. Skipped ones were confirmed.
    if (stored && known && databases.descendsFrom(stored, known) && (isSkipped || databases.isOpen(file))) {
      const state = isSkipped ? "skipped" : "confirmed";
      return placed.put(path, { ...stored, fingerprint: "", volume: location.volume, state });
    }
    const fingerprint = fingerprintFile(file, stats);
    const compared = `${stored?.version} ${fingerprint}`;
    if (databases.diverged.get(path) === compared) throw new DivergedDatabaseError();
    if (databases.outdated.has(path)) databases.requireClosed(file);
    const digest = fingerprint === known?.fingerprint ? known.digest : await readLocalDigest(file, stats, signal);
    const adopted = digest === stored?.digest ? adoptFile(stored, file, stats) : undefined;
    if (adopted !== undefined) return recordPlaced(context, stored!, adopted, location);
    const isUnstored = known === undefined
      ? digest !== recorded?.digest
      : hasUnstoredCommits(context, path, known, digest);
    if (digest !== stored?.digest && isUnstored && isDatabase(file, stats.size)) {
      // Without a row, the file is published as a new one.
      if (stored === undefined) return placed.forget(path);
      placed.putUnknown(path, location.volume, "skipped");
      databases.diverged.set(path, compared);
      throw new DivergedDatabaseError();
    }
    databases.requireClosed(file);
    const isOnlyCopy = digest !== stored?.digest &&
      (digest !== known?.digest || known.state !== "confirmed" || hasRewound || tables.hasLostConflict(known.version));
    if (isOnlyCopy) await keepCopy(context, path, file, digest);
  }
  const wal = stats && statWal(file, stats.size);
  const vacate = () => {
    if (wal !== undefined) requireUnchanged(`${file}-wal`, wal);
    databases.vacate(file);
  };
  if (stored !== undefined) {
    return recordPlaced(context, stored, await placeFile(context, stored, location, signal, vacate), location);
  }
  if (stats !== undefined) {
    requireUnchanged(file, stats);
    vacate();
    rmSync(file);
    await syncDirectorySoon(dirname(file));
  }
  placed.forget(path);
}

/** Returns true if a recorded database has commits that no version in the cluster has had, and that no undo covers. */
function hasUnstoredCommits(context: SyncContext, path: string, known: PlacedFile, digest: string): boolean {
  const first = context.databases.findFirstVersion(path, known);
  if (known.state === "skipped") return first !== undefined || digest !== known.digest;
  // Two nodes that start together can each publish their own copy. A successor would have deleted this one's content.
  return first !== undefined && context.tables.hasContent(first);
}

/** A database whose content also depends on its WAL or journal gets a digest that no stored version has. */
async function readLocalDigest(file: string, stats: Stats, signal: AbortSignal): Promise<string> {
  const isPartial = isDatabase(file, stats.size) && (statWal(file, stats.size) !== undefined || isPartlyWritten(file));
  return isPartial ? sha256Hex(fingerprintFile(file, stats)) : await readContent(file, stats, signal);
}

/** Gives a file that has the stored content its permissions and time. Returns undefined if it must be written anew. */
function adoptFile(stored: StoredFile, file: string, stats: Stats): Stats | undefined {
  const mode = stored.mode & PERMISSION_BITS;
  if (chooseRowMode(stats, stored) === mode && Math.floor(stats.mtimeMs) === stored.modifiedMs) return stats;
  if (stats.nlink > 1 || !maySetAttributes(stats)) return undefined;
  requireUnchanged(file, stats);
  setAttributes(file, mode, stored.modifiedMs);
  return lstatSync(file);
}

/**
 * Writes a stored file in such a way that no reader sees a part of it.
 * @param vacate called right before the file takes its place
 */
export async function placeFile(
  source: ContentSource,
  stored: StoredFile,
  location: Location,
  signal: AbortSignal,
  vacate?: () => void,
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
    vacate?.();
    await renameSynced(temporary, file);
    // The rename changes only the ctime. Any other difference is a new local change.
    return Object.assign(written, { ctimeMs: lstatSync(file).ctimeMs });
  } catch (error) {
    rmSync(temporary, { force: true });
    throw error;
  }
}

/** Lets the cluster's version replace the given files, even if they are databases that were never stored. */
export function yieldToCluster({ directories, tables, placed }: SyncContext, paths: readonly string[]): void {
  for (const path of paths) {
    if (isDirectoryPath(path) || tables.find(path) === undefined || placed.find(path) !== undefined) continue;
    // Applying the file reports the error.
    const location = unlessFailing(() => directories.locateFile(path), isFileError);
    if (location !== undefined) placed.putUnknown(path, location.volume, "confirmed");
  }
}

/** Returns the record of a file. On another volume, a missing or different file is no local change, so it has none. */
export function findKnown(
  { placed }: SyncContext,
  path: string,
  { file, stats, volume }: Location,
): PlacedFile | undefined {
  const known = placed.find(path);
  if (known === undefined || known.volume === volume) return known;
  // Some file systems get a new device number at every mount.
  if (stats && fingerprintFile(file, stats) === known.fingerprint) placed.put(path, { ...known, volume });
  else placed.forget(path);
  return placed.find(path);
}

/** @param location where the file was written, if a deploy may have switched the directory since */
export function recordPlaced(
  { placed, directories }: SyncContext,
  stored: StoredFile,
  stats: Stats,
  location?: Location,
): void {
  const current = directories.locate(stored.path);
  // With the new directory's volume, the file would count as deleted there.
  const { file, volume } = location === undefined || location.file === current.file ? current : location;
  placed.put(stored.path, { ...stored, fingerprint: fingerprintFile(file, stats), volume, state: "confirmed" });
}

async function keepCopy(context: SyncContext, path: string, file: string, digest: string): Promise<void> {
  const copy = join(context.displacedFolder, digest.slice(0, 12), path);
  const temporary = join(context.displacedFolder, randomUUID());
  createDirectoryDurably(dirname(copy));
  try {
    for (const suffix of ["", ...listJournalFiles(file)]) {
      requireRoom(dirname(copy), lstatSync(file + suffix).size, context.tables.path);
      await copyFile(file + suffix, temporary);
      renameDurably(temporary, copy + suffix);
    }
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
