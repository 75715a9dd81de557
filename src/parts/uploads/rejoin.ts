/** Sets aside the extra files of a machine that rejoins. The cluster has deleted them, or lacks their rows. */
import { existsSync } from "node:fs";
import { basename, dirname, join } from "node:path";
import { unlessFailing } from "../../core/errors.ts";
import { pollUntil } from "../../core/retry.ts";
import { writeFileAtomic } from "../../runtime/atomic_file.ts";
import { rmdirSync } from "../../runtime/file_entries.ts";
import { readMetadata } from "../../sqlite/catalog/internal_tables.ts";
import { withDatabase } from "../../state/data_directory.ts";
import { resolveDatabasePaths } from "../../state/database_paths.ts";
import { CLUSTER_PREFIX, listCopies } from "../../state/set_aside.ts";
import { filesDatabasePath } from "../../state/site_file.ts";
import { yieldToCluster } from "./apply.ts";
import type { SyncContext } from "./context.ts";
import { isDirectoryPath, isFileError } from "./directories.ts";
import type { LocalChanges } from "./local_changes.ts";
import { setFilesAside } from "./set_aside.ts";
import { MAX_FILE_BYTES } from "./space.ts";
import { FileTables, rootOf } from "./sqlite/file_tables.ts";

/** Marks the data of a previous cluster, so that it has no effect on a later join. */
const COMPARED_FILE = "files-compared";
const RETRY_MS = 250;

/** Call it after the first scan of a joining node. */
export async function setExtraFilesAside(context: SyncContext, changes: LocalChanges): Promise<void> {
  const { directories, tables, lease, isReadOnly, clock, signal } = context;
  const previous = [dirname(tables.path), resolveDatabasePaths(tables.path).folder].flatMap(listCopies)
    .filter((folder) => basename(folder).startsWith(CLUSTER_PREFIX))
    .filter((folder) => existsSync(filesDatabasePath(folder)) && !existsSync(join(folder, COMPARED_FILE)));
  if (previous.length === 0 || isReadOnly) return;
  await pollUntil(() => lease.catchUp({ isFresh: true, signal }), RETRY_MS, clock, signal);
  // If the old database is unreadable, the files are imported, which the log reports.
  const roots = previous.flatMap((folder) => unlessFailing(() => listSharedDirectories(folder, tables)) ?? []);
  yieldToCluster(context, changes.listPending().filter((path) => roots.includes(rootOf(path))));
  const extra = changes.listPending().filter((path) => roots.includes(rootOf(path)) && !tables.find(path));
  const files = extra.filter((path) => !isDirectoryPath(path) && (changes.stat(path)?.size ?? 0) <= MAX_FILE_BYTES);
  await setFilesAside(context, files, "the cluster that this machine has rejoined does not have them");
  for (const path of extra.filter(isDirectoryPath).sort().reverse()) {
    // A directory stays if it still has entries.
    unlessFailing(() => rmdirSync(directories.locate(path).file), isFileError);
  }
  for (const folder of previous) writeFileAtomic(join(folder, COMPARED_FILE), "");
}

/** Lists the directories that both clusters have stored whole. The cluster's rows may need the files of any other. */
function listSharedDirectories(folder: string, current: FileTables): string[] {
  using previous = new FileTables(filesDatabasePath(folder));
  const listKnown = (tables: FileTables) =>
    new Set([...tables.listVersions().keys().map(rootOf), ...tables.listImports().map(({ directory }) => directory)]);
  const [before, now] = [previous, current].map(({ path }) =>
    withDatabase(path, { readOnly: true }, (db) => readMetadata(db, "cluster"))
  );
  const [imports, known] = [current.listImports(), listKnown(current)];
  // A takeover continues the cluster, so a directory without rows has been emptied, unless its import never arrived.
  const shared = before === now ? listKnown(previous) : listKnown(previous).intersection(known);
  for (const { directory, hasEnded } of [...previous.listImports(), ...imports]) {
    if (!hasEnded || !known.has(directory)) shared.delete(directory);
  }
  return [...shared];
}
