/** Overwrites a database that the application may have open with a snapshot, and keeps a copy of what it contained. */
import { mkdtempSync } from "node:fs";
import { basename, join } from "node:path";
import type { Database } from "../core/database_interface.ts";
import { renameDurably } from "../runtime/atomic_file.ts";
import { hasInternalTables } from "../sqlite/catalog/internal_tables.ts";
import { readSchema } from "../sqlite/catalog/introspect.ts";
import { installReadOnlyTriggers } from "../sqlite/changelog/read_only_triggers.ts";
import { copyDatabase, overwriteDatabase, readModificationTimes } from "../sqlite/copy/online_copy.ts";
import type { RunRead } from "../sqlite/copy/table_states.ts";
import { ReplacedError, transaction } from "../sqlite/driver/connection.ts";
import { type NodePlace, removeDatabase, withDatabase } from "../state/data_directory.ts";

/** Rejects the application's writes meanwhile, because neither file would have them. Returns the path of the copy. */
export async function replaceKeepingCopy(
  db: Database,
  snapshotPath: string,
  { dbPath, folder }: NodePlace,
  run: RunRead,
  signal: AbortSignal,
): Promise<string> {
  const partial = join(folder, "replaced.partial");
  let kept: string | undefined;
  try {
    for (;;) {
      await run(() => transaction(db, "IMMEDIATE", () => rejectWrites(db)));
      const seen = readModificationTimes(dbPath);
      removeDatabase(partial);
      await copyDatabase(db, partial, signal, () => {/* No write can restart the copy. */});
      allowWrites(partial);
      kept ??= join(mkdtempSync(join(folder, "replaced-")), basename(dbPath));
      renameDurably(partial, kept);
      if (await overwriteDatabase(snapshotPath, dbPath, seen, signal)) return kept;
    }
  } catch (error) {
    if (!(error instanceof ReplacedError)) allowWrites(dbPath);
    throw error;
  }
}

function rejectWrites(db: Database): void {
  if (hasInternalTables(db)) throw new ReplacedError("the database file was replaced again");
  installReadOnlyTriggers(db, readSchema(db, true).tables.values());
}

function allowWrites(path: string): void {
  withDatabase(path, {}, (db) => transaction(db, "IMMEDIATE", () => installReadOnlyTriggers(db, [])));
}
