/** Keeps a restore from taking the files that a directory's import had not stored yet for files that did not exist. */
import { FileTables, rootOf } from "../../sqlite/files/file_tables.ts";

/** Returns undefined unless the database lacks files because of a running import. */
export function describeRunningImports(filesPath: string): string | undefined {
  using tables = new FileTables(filesPath);
  const names = new Set(tables.listImports().filter(({ hasEnded }) => !hasEnded).map(({ directory }) => directory));
  return names.size === 0 ? undefined : `the existing files of ${[...names].join(" and ")} were not all stored yet`;
}

/**
 * Adds the live files of the directories that were imported after `timeMs` to the past state, so that a rollback
 * deletes none of them. Returns the directories in which that has kept a file.
 */
export function keepUnimportedFiles(pastPath: string, livePath: string, timeMs: number): string[] {
  using past = new FileTables(pastPath);
  using live = new FileTables(livePath);
  const ended = new Set(past.listImports().filter(({ hasEnded }) => hasEnded).map(({ id }) => id));
  const later = live.listImports().filter(({ id }) => !ended.has(id));
  const directories = new Set(later.map(({ directory }) => directory));
  const pastPaths = past.listVersions();
  const added = [...live.listVersions().keys()].filter((path) => !pastPaths.has(path));
  // Versions up to 0.6 record no imports. An older file in a directory without any row reveals one.
  const known = new Set(pastPaths.keys().map(rootOf));
  for (const path of added.filter((path) => !known.has(rootOf(path)) && !path.endsWith("/"))) {
    if ((live.find(path)?.modifiedMs ?? Infinity) < timeMs) directories.add(rootOf(path));
  }
  const kept = added.filter((path) => directories.has(rootOf(path)));
  past.write(() => {
    for (const record of later) past.putImport(record);
    for (const path of kept) past.copyFrom(live, path);
  });
  return [...new Set(kept.map(rootOf))];
}
