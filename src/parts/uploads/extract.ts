/** Writes the files of a restored site next to its main database. */
import { existsSync, readdirSync, statSync } from "node:fs";
import { basename, dirname, join } from "node:path";
import { errorMessage, unlessFailing } from "../../core/errors.ts";
import { FileTables } from "./sqlite/file_tables.ts";
import { sha256Hex } from "../../core/sha256.ts";
import { BlockStore } from "./block_store.ts";
import { placeFile } from "./apply.ts";
import { Directories, isDirectoryPath, isFileError, isPlainName, limitMode, TEMPORARY_PREFIX } from "./directories.ts";
import { placeDirectory } from "./directory_rows.ts";
import { writeFileAtomic } from "../../runtime/atomic_file.ts";
import { rmSync } from "../../runtime/file_entries.ts";
import { PRIVATE_DIRECTORY_MODE } from "../../runtime/files.ts";

export interface ExtractedDirectory {
  readonly path: string;
  /** The number of files written, or null if the directory was left alone because it has uploads. */
  readonly files: number | null;
  /** The files that could not be written, each with its reason. */
  readonly failures: readonly string[];
}

/** @param databases the real paths of the site's restored databases, starting with the main one */
export async function extractFiles(
  filesPath: string,
  databases: readonly string[],
  signal: AbortSignal,
): Promise<ExtractedDirectory[]> {
  using tables = new FileTables(filesPath);
  const source = { tables, blocks: { store: new BlockStore(filesPath) } };
  const home = dirname(databases[0]!);
  const results: ExtractedDirectory[] = [];
  const versions = tables.listVersions();
  // Marks a directory that had no uploads before an interrupted restore of the same files.
  const markerName = TEMPORARY_PREFIX + sha256Hex(new TextEncoder().encode([...versions].join()));
  for (const [name, paths] of Map.groupBy(versions.keys(), (path) => path.split("/")[0]!)) {
    if (!isPlainName(name)) {
      results.push({ path: home, files: 0, failures: paths.map((path) => `${path}: its path is not allowed`) });
      continue;
    }
    // Rails keeps its databases in the directory of its uploads.
    const root = basename(home) === name ? home : join(home, name);
    const isFile = statSync(root, { throwIfNoEntry: false })?.isDirectory() === false;
    const directories = new Directories(isFile ? [] : [root], databases);
    const marker = join(root, markerName);
    if (isFile || (!existsSync(marker) && hasUploads(root, directories))) {
      results.push({ path: root, files: null, failures: [] });
      continue;
    }
    // A backup does not have the mode of the directory, which may have been all that protected its files.
    if (directories.created.has(name)) limitMode(root, PRIVATE_DIRECTORY_MODE);
    writeFileAtomic(marker, "");
    const failures: string[] = [];
    let files = 0;
    for (const path of paths.sort()) {
      try {
        if (isDirectoryPath(path)) {
          placeDirectory(tables.find(path)!, directories.locate(path));
          continue;
        }
        const location = directories.locateFile(path);
        if (location.stats === undefined) await placeFile(source, tables.find(path)!, location, signal);
        files++;
      } catch (error) {
        if (!isFileError(error)) throw error;
        failures.push(`${path}: ${errorMessage(error)}`);
      }
    }
    rmSync(marker);
    results.push({ path: root, files, failures });
  }
  return results;
}

/**
 * A directory with uploads may be a running site's, which would publish the restored files. Subdirectories and hidden
 * files such as `.keep` come with the application's code.
 */
function hasUploads(directory: string, directories: Directories): boolean {
  const entries = unlessFailing(() => readdirSync(directory, { withFileTypes: true }), isFileError);
  return entries === undefined || entries.some((entry) => {
    if (directories.isIgnored(directory, entry.name)) return false;
    return entry.isDirectory() ? hasUploads(join(directory, entry.name), directories) : !entry.name.startsWith(".");
  });
}
