/** Gives the files and directories that the file sync writes their owner, permissions and time. */
import {
  closeSync,
  fchmodSync,
  fchownSync,
  fstatSync,
  futimesSync,
  lstatSync,
  realpathSync,
  type Stats,
} from "node:fs";
import { dirname } from "node:path";
import process from "node:process";
import { errorCode } from "../../core/errors.ts";
import { createDirectoryDurably } from "../../runtime/atomic_file.ts";
import { closeOnExit, openUntrusted } from "../../runtime/files.ts";
import { DIRECTORY_MODE, type Location, SkippedError } from "./directories.ts";

/** In a container, Marmot often runs as root and the application as the user who owns the uploads. */
export function giveToOwner(path: string, { owner }: Location): void {
  if (owner === undefined || owner.uid + owner.gid === 0 || process.geteuid?.() !== 0) return;
  using file = closeOnExit(openWithoutLinks(path));
  try {
    fchownSync(file.descriptor, owner.uid, owner.gid);
  } catch (error) {
    // Some volumes choose the owner themselves, and some containers lack the capability.
    if (errorCode(error) !== "EPERM" && errorCode(error) !== "EINVAL") throw error;
  }
}

/** Creates a directory that is or contains the location, with its missing parents. */
export function createOwnedDirectory(directory: string, location: Location): void {
  createDirectoryDurably(directory, DIRECTORY_MODE);
  for (let path = directory; path.length > location.parent.length; path = dirname(path)) giveToOwner(path, location);
}

export function maySetAttributes({ uid }: Stats): boolean {
  return [0, uid].includes(process.geteuid?.() ?? NaN);
}

export function setAttributes(path: string, mode: number, modifiedMs?: number): void {
  using file = closeOnExit(openWithoutLinks(path));
  fchmodSync(file.descriptor, mode);
  if (modifiedMs === undefined) return;
  // The nearest fraction of a second can lie just below the millisecond.
  const seconds = (modifiedMs + 0.5) / 1000;
  futimesSync(file.descriptor, seconds, seconds);
}

/** The application can replace a parent with a link after the path was located, and root could then change any file. */
function openWithoutLinks(path: string): number {
  const descriptor = openUntrusted(path);
  if (process.geteuid?.() !== 0) return descriptor;
  try {
    const [opened, realPath, named] = [fstatSync(descriptor), realpathSync(path), lstatSync(path)];
    if (realPath === path && named.ino === opened.ino && named.dev === opened.dev) return descriptor;
    throw new SkippedError("it has been moved, or its path leads through a link");
  } catch (error) {
    closeSync(descriptor);
    throw error;
  }
}
