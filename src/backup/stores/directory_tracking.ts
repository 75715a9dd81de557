/** What stores that are made of files and folders have in common. */

/** Ends the name of a file that is being written: it is not listed. */
export const DRAFT = ".new";

export const isDraft = (name: string): boolean => name.endsWith(DRAFT);

/** @returns "" for a name that is in none */
export function folderOf(name: string): string {
  return name.slice(0, Math.max(0, name.lastIndexOf("/")));
}

/**
 * Knows when the last file of a folder goes, without reading all names each time. The folder goes along, with what a killed process
 * has left half written there. Of the folders right in the store this is never said: others write there at any time.
 */
export class FolderContents {
  private readonly known = new Map<string, Set<string>>();

  listed(folder: string, names: readonly string[]): void {
    this.known.set(folder, new Set(names.map((name) => `${folder}/${name}`)));
  }

  added(name: string): void {
    this.known.get(folderOf(name))?.add(name);
  }

  /** @returns whether it may have been the last one */
  removed(name: string): boolean {
    const folder = folderOf(name);
    const left = this.known.get(folder);
    left?.delete(name);
    return folder.includes("/") && (left === undefined || left.size === 0);
  }
}
