/** Tracks temporary files and directory contents for the filesystem, SFTP and WebDAV stores. */

/** Suffix of a file that is still being written. Listings omit such files. */
export const DRAFT = ".new";

export const isDraft = (name: string): boolean => name.endsWith(DRAFT);

/** Returns the directory part of an object name, or "" for a top-level name. */
export function folderOf(name: string): string {
  return name.slice(0, Math.max(0, name.lastIndexOf("/")));
}

/**
 * Detects the removal of a directory's last file without listing the directory each time. The store then removes the
 * directory, including any temporary files left by a killed process. Top-level directories are never reported as empty,
 * because other nodes may write to them at any time.
 */
export class FolderContents {
  private readonly known = new Map<string, Set<string>>();

  listed(folder: string, names: readonly string[]): void {
    this.known.set(folder, new Set(names.map((name) => `${folder}/${name}`)));
  }

  added(name: string): void {
    this.known.get(folderOf(name))?.add(name);
  }

  /** Records a removal and returns whether the directory may now be empty. */
  removed(name: string): boolean {
    const folder = folderOf(name);
    const left = this.known.get(folder);
    left?.delete(name);
    return folder.includes("/") && (left === undefined || left.size === 0);
  }
}
