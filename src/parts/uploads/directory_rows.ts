/** Captures and applies the directories below those of `--files`. Each has a row whose path ends with a slash. */
import { lstatSync } from "node:fs";
import { errorCode } from "../../core/errors.ts";
import { syncDirectory } from "../../runtime/atomic_file.ts";
import { rmdirSync } from "../../runtime/file_entries.ts";
import type { StoredFile } from "./sqlite/file_tables.ts";
import { findKnown, recordPlaced } from "./apply.ts";
import { createOwnedDirectory, giveToOwner, maySetAttributes, setAttributes } from "./attributes.ts";
import type { CaptureOptions, Staging } from "./capture.ts";
import { ChangedError, chooseRowMode, PERMISSION_BITS } from "./content.ts";
import type { SyncContext } from "./context.ts";
import { fingerprintOf, isDirectoryPath, type Location } from "./directories.ts";

/** The file sync must be able to write the directory's files. */
const OWNER_BITS = 0o700;
const STICKY_BIT = 0o1000;
/** It is inherited, and belongs to the setup of one machine. */
const SET_GROUP_BIT = 0o2000;
const IN_USE = ["ENOTEMPTY", "EEXIST", "EBUSY"];

/** Returns the steps in which to handle paths: a directory is created before its entries, and deleted after them. */
export function orderPaths(
  paths: readonly string[],
  isDeleted: (path: string) => boolean,
): { created: string[]; files: string[]; deleted: string[] } {
  const classify = (path: string) => !isDirectoryPath(path) ? "files" : isDeleted(path) ? "deleted" : "created";
  const { created = [], files = [], deleted = [] } = Object.groupBy(paths, classify);
  return { created: created.sort(), files, deleted: deleted.sort().reverse() };
}

/**
 * A deletion must not be committed before those of the directory's entries.
 * @throws ChangedError if the row has not been applied
 */
export function stageDirectory(context: SyncContext, path: string, { limit }: CaptureOptions): Staging {
  const { directories, tables, placed } = context;
  const location = directories.locate(path);
  const { stats } = location;
  const [known, previous] = [findKnown(context, path, location), tables.find(path)];
  if ((stats && fingerprintOf(stats)) === known?.fingerprint) return "unchanged";
  if ((known !== undefined && limit === "add") || (stats === undefined && limit !== "delete")) return "exceeds limit";
  if (previous?.version !== known?.version) throw new ChangedError();
  syncDirectory(location.parent);
  if (stats === undefined) return { path, previous, stored: undefined, record: () => placed.forget(path) };
  const stored = toRow(path, chooseRowMode(stats, previous, PERMISSION_BITS | STICKY_BIT));
  const current = {
    ...stored,
    fingerprint: fingerprintOf(stats),
    volume: location.volume,
    state: "confirmed",
  } as const;
  return { path, previous, stored, record: () => placed.put(path, current) };
}

/** Two nodes that create the same directory write the same row, which is no conflict. */
function toRow(path: string, mode: number): StoredFile {
  return { path, version: `directory-${mode.toString(8)}`, size: 0, digest: "", mode, modifiedMs: 0 };
}

/** @param republish called if the directory was deleted by a node that did not know all of its entries */
export function applyDirectory(context: SyncContext, path: string, republish: () => void): void {
  const { directories, tables, placed } = context;
  const stored = tables.find(path);
  if (stored === undefined && placed.find(path) === undefined) return;
  const location = directories.locate(path);
  if (stored !== undefined) {
    if (stored.version === findKnown(context, path, location)?.version) return;
    placeDirectory(stored, location);
    return recordPlaced(context, stored, lstatSync(location.file));
  }
  // The deletions of its entries are on their way, and this one follows them.
  if (listEntries(context, path).some((entry) => tables.find(entry) === undefined)) return;
  try {
    if (location.stats !== undefined) rmdirSync(location.file);
    syncDirectory(location.parent);
  } catch (error) {
    if (!IN_USE.includes(errorCode(error) ?? "")) throw error;
    republish();
  }
  placed.forget(path);
}

export function placeDirectory(stored: StoredFile, location: Location): void {
  const { file } = location;
  if (location.stats === undefined) createOwnedDirectory(file, location);
  // Version 0.5 left its directories to root, so a stricter mode would lock the application out.
  else if (location.stats.uid === 0) giveToOwner(file, location);
  const stats = lstatSync(file);
  const mode = stored.mode & (PERMISSION_BITS | STICKY_BIT) | OWNER_BITS | stats.mode & SET_GROUP_BIT;
  if (mode !== (stats.mode & 0o7777) && maySetAttributes(stats)) setAttributes(file, mode);
}

export function listEntries({ placed }: SyncContext, path: string): string[] {
  return [...placed.listVersions(path.slice(0, -1)).keys()].filter((entry) => entry !== path);
}
