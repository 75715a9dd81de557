/** Tracks temporary files and directory contents for the filesystem, SFTP and WebDAV stores. */
import { randomUUID } from "node:crypto";

/** Suffix of a file that is still being written. Listings omit such files. */
export const TEMP_SUFFIX = ".new";
/** The top-level directories of each database, and those of blocks. */
const SHARED_DIRECTORY = /^(databases\/[^/]+\/)?([^/]*|blocks\/[^/]+)$/;

/** Several processes can write a block at once. Other objects reuse their temporary file, so that crashes leave few. */
export function chooseTempName(name: string): string {
  return /\/[0-9a-f]{64}[^/]*$/.test(name) ? `${name}.${randomUUID()}${TEMP_SUFFIX}` : name + TEMP_SUFFIX;
}

export const isTempFile = (name: string): boolean => name.endsWith(TEMP_SUFFIX);

/** Returns the directory part of an object name, or "" for a top-level name. */
export function parentDirectory(name: string): string {
  return name.slice(0, Math.max(0, name.lastIndexOf("/")));
}

/**
 * Detects the removal of a directory's last file without listing the directory each time. The store then removes the
 * directory, including any temporary files left by a killed process. Shared directories are never reported as empty,
 * because other nodes may write to them at any time.
 */
export class DirectoryTracker {
  private readonly filesByDirectory = new Map<string, Set<string>>();

  recordListing(folder: string, names: readonly string[]): void {
    this.filesByDirectory.set(folder, new Set(names.map((name) => `${folder}/${name}`)));
  }

  recordAddition(name: string): void {
    this.filesByDirectory.get(parentDirectory(name))?.add(name);
  }

  /** Records a removal and returns whether the directory may now be empty. */
  recordRemoval(name: string): boolean {
    const folder = parentDirectory(name);
    const remaining = this.filesByDirectory.get(folder);
    remaining?.delete(name);
    return !SHARED_DIRECTORY.test(folder) && (remaining === undefined || remaining.size === 0);
  }
}
