/**
 * Prepares a database clone for use as a snapshot by removing free pages and the rows of excluded tables. A plain file
 * copy would upload both to the snapshot store.
 */
import type { Database } from "../../core/database_interface.ts";
import { isExcludedByUser } from "../../core/table_filter.ts";
import { BUSY_TIMEOUT_MS } from "../driver/connection.ts";
import { readTableFilter } from "../metadata/backup_metadata.ts";
import { readCapturedTables } from "../metadata/id_partitions.ts";
import { holdsMigrationHistory } from "../ddl/migration_tables.ts";
import { fold } from "../driver/quote.ts";
import { listFullTextIndexes } from "../catalog/derived_tables.ts";
import { listTriggersOf, readSchema, type Schema } from "../catalog/introspect.ts";
import { FILE_TASKS, type TableToEmpty } from "./file_tasks.ts";

/** A snapshot with a larger fraction of free pages is rebuilt again, even if those pages have been erased. */
const MAX_FREE_PAGE_RATIO = 0.02;

export interface CompactionResult {
  /** The path of the result, which is either the clone or `to`. */
  readonly path: string;
  /**
   * Why SQLite could not rebuild the database, such as an application-defined collation. If this is set, the file may
   * still contain deleted rows.
   */
  readonly reason?: string;
}

/**
 * Lists the tables that the user excluded, which a snapshot stores without rows.
 * @param excluded the unreplicated tables from the node's status. Used for an old database that has no
 * recorded table filter yet
 */
export function listExcludedTables(clone: Database, excluded: readonly { readonly name: string }[]): string[] {
  const captured = new Set(readCapturedTables(clone).tables.map(({ name }) => fold(name)));
  const filter = readTableFilter(clone);
  const excludedNames = new Set(excluded.map(({ name }) => fold(name)));
  return [...readSchema(clone, true).tables.values()].map(({ name }) => name)
    .filter((name) => filter === undefined ? excludedNames.has(fold(name)) : isExcludedByUser(name, filter))
    .filter((name) => !captured.has(fold(name)) && !holdsMigrationHistory(clone, name));
}

/**
 * Empties `tables` in the clone, then rebuilds it into `to` unless the clone is already compact. `to` must not exist.
 * @param isRebuilt True if the clone was created by a rebuild and all data deleted since then has been overwritten.
 * @param hasRoom False skips a rebuild that would only remove erased pages.
 */
export async function compact(
  clone: Database,
  to: string,
  tables: readonly string[],
  isRebuilt: boolean,
  signal: AbortSignal,
  hasRoom = true,
): Promise<CompactionResult> {
  const schema = readSchema(clone, true);
  const searches = listFullTextIndexes(clone);
  const emptied = tables.map((table) => ({
    table,
    triggers: listTriggers(schema, table),
    searches: searches.filter(({ content }) => fold(content) === fold(table)).map(({ name }) => name),
  }));
  const freePageRatio = await FILE_TASKS.run("emptyTables", { path: clone.path, emptied }, signal);
  if (isRebuilt && (freePageRatio <= MAX_FREE_PAGE_RATIO || !hasRoom)) return { path: clone.path };
  const reason = await rebuildDatabase(clone, to, signal);
  return reason === undefined ? { path: to } : { path: clone.path, reason };
}

/**
 * Writes a consistent copy without free pages to `to`, which must be empty or missing. Rejects with the SQLite error.
 * @returns An error message if a function, collation or module is unavailable. The file at `to` is then unusable.
 */
export async function rebuildDatabase(from: Database, to: string, signal: AbortSignal): Promise<string | undefined> {
  const job = { from: from.path, to, busyTimeoutMs: BUSY_TIMEOUT_MS };
  return await FILE_TASKS.run("rebuildPages", job, signal) ?? undefined;
}

function listTriggers(schema: Schema, table: string): TableToEmpty["triggers"] {
  return listTriggersOf(schema, table).map(({ name, sql }) => ({ name, sql }));
}
