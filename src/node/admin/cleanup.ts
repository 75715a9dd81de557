/** Removes Marmot's tables and triggers from a database. */
import { existsSync } from "node:fs";
import type { Database } from "../../core/database_interface.ts";
import { EXIT, MarmotError } from "../../core/errors.ts";
import { readEffectivePolicy } from "../../sqlite/metadata/autoincrement_policy.ts";
import { DEFAULT_SETTINGS, dropAllButSettings, readSettings } from "../../sqlite/metadata/restored_settings.ts";
import { findDatabase, isRunning, type NodePlace, toCommandError, withDatabase } from "../../state/data_directory.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import { findStreamedBlobs } from "../../sqlite/install/streamed_contents.ts";
import { countPending } from "../../sqlite/changelog/change_log.ts";
import { COMMAND_BUSY_TIMEOUT_MS, openDatabase, sqliteProblem, transaction } from "../../sqlite/driver/connection.ts";
import { dropInternalObjects, hasInternalTables } from "../../sqlite/catalog/internal_tables.ts";
import { findUncapturedRows } from "../../sqlite/mirror/install_mirrors.ts";
import { usesLegacyNames } from "../../sqlite/catalog/name_rules.ts";
import { readKeylessMode } from "../../sqlite/catalog/keyless_tables.ts";
import { ContentDigestReader } from "../../sqlite/copy/content_digest.ts";
import { combineDigests } from "../../sqlite/copy/file_comparison.ts";
import { backUpInternalTables } from "../../sqlite/install/copy_internal_tables.ts";
import { isSchemaInstalled } from "../../sqlite/install/installed_state.ts";
import { isInMigration } from "../../sqlite/metadata/pending_migration.ts";
import { readEffectiveFilter } from "../../sqlite/metadata/backup_metadata.ts";
import { recordCleanup, wasCleaned } from "../../state/cleanup_record.ts";
import { backupPath } from "../../state/metadata_backup.ts";
import { describeTables } from "../../state/start_facts.ts";
import { prepareDataVersion } from "../../sqlite/driver/pragmas.ts";
import { restoreDeclaredKeys } from "../../sqlite/catalog/autoincrement.ts";
import { listGoChangeLogs } from "../../sqlite/changelog/go_change_log.ts";
import { includeDebts } from "../../sqlite/changelog/sum_debts.ts";

export interface CleanUpOptions {
  readonly dbPath: string;
  /** Remove the change logs even if they contain pending changes. */
  readonly force: boolean;
  /** Leave the settings of the cluster in views, for a new cluster that starts on the database. */
  readonly keepSettings?: boolean | undefined;
}

export interface CleanUpResult {
  /** The names of the removed objects. */
  removed: string[];
  /** The tables that have lost the AUTOINCREMENT that Marmot had added. Absent if there are none. */
  reverted?: string[];
}

/**
 * Removes all of Marmot's tables and triggers. The data directory is kept, because it contains the broker's messages.
 * @throws MarmotError (conflict) if Marmot is running on the database, or (refused) if changes are pending
 */
export function cleanUp(options: CleanUpOptions): Promise<CleanUpResult> {
  const { dbPath } = options;
  const place = findDatabase(dbPath, false);
  if (isRunning(place)) {
    throw new MarmotError(
      `Cannot clean up ${dbPath}: Marmot is running on this database. Stop it first.`,
      EXIT.conflict,
    );
  }
  let db: Database | undefined;
  try {
    db = openDatabase(place.dbPath, { busyTimeoutMs: COMMAND_BUSY_TIMEOUT_MS });
    return removeAndRecord(db, place, options).finally(() => db!.close());
  } catch (error) {
    db?.close();
    throw toCommandError(dbPath, error);
  }
}

/** Removes the objects before it returns. The rows are read afterwards, so that the write lock is held only briefly. */
function removeAndRecord(db: Database, place: NodePlace, options: CleanUpOptions): Promise<CleanUpResult> {
  const { dbPath, force, keepSettings } = options;
  const readVersion = () => prepareDataVersion(db).get()![0];
  const [version, hasDirectory, hasTables] = [readVersion(), existsSync(place.folder), hasInternalTables(db)];
  const reader = hasDirectory && hasTables ? saveState(db, place) : undefined;
  const result = transaction(db, "IMMEDIATE", () => {
    if (!force) requirePublished(db, dbPath);
    const removed = keepSettings ? dropAllButSettings(db) : dropInternalObjects(db);
    const reverted = keepSettings ? [] : restoreDeclaredKeys(db);
    return { removed, ...reverted.length > 0 && { reverted } };
  });
  if (hasDirectory && (hasTables || !wasCleaned(place.folder))) recordCleanup(place.folder);
  const recordRows = async () => {
    const rows = await reader?.read((read) => Promise.resolve(read()), () => Promise.resolve());
    if (rows !== undefined && readVersion() === version) recordCleanup(place.folder, combineDigests(rows));
    return result;
  };
  return recordRows().catch((error) => Promise.reject(toCommandError(dbPath, error)));
}

/** Saves the internal tables for the next start. Returns a reader of the rows if those tables account for all of them. */
function saveState(db: Database, place: NodePlace): ContentDigestReader | undefined {
  try {
    backUpInternalTables(db, backupPath(place), false);
    if (!isSchemaInstalled(db) || isInMigration(db) || countPending(db).length > 0) return undefined;
    const [patterns, mode] = [readEffectiveFilter(db, { include: [], exclude: [] }), readKeylessMode(db)];
    return new ContentDigestReader(
      db,
      { ...patterns, legacyNames: usesLegacyNames(db) },
      mode === "rowid",
      mode === "content",
    );
  } catch (error) {
    if (sqliteProblem(error) === "busy") throw error;
    // Cleanup is the last resort for damaged tables. The next start then compares the rows with another node's.
    return undefined;
  }
}

/** Describes each setting that differs from those of a new cluster. */
export function describeSettings(dbPath: string): string[] {
  return withDatabase(dbPath, { readOnly: true }, (db) => {
    const { schema, merge, keyless, idBlock, virtualTables } = readSettings(db);
    const { all, reverted = [] } = readEffectivePolicy(db);
    const tables = merge.tables.map(({ table, mode, max, sum }) =>
      `merge ${table} by ${mode}${max.length > 0 ? `, max ${max.join(", ")}` : ""}` +
      (sum === undefined ? "" : `, sum ${sum.join(", ")}`)
    );
    return [
      schema === "local" && "schema local",
      schema === "auto" && "schema local until a migration is recorded",
      merge.mode !== DEFAULT_SETTINGS.merge.mode && `merge by ${merge.mode}`,
      ...tables,
      !keyless && "tables without a primary key not replicated",
      virtualTables !== DEFAULT_SETTINGS.virtualTables && `virtual tables ${virtualTables ? "" : "not "}replicated`,
      idBlock !== undefined && `ID block size ${idBlock}`,
      !all && "no automatic AUTOINCREMENT",
      reverted.length > 0 && `no AUTOINCREMENT in ${reverted.join(", ")}`,
    ].filter((setting) => typeof setting === "string");
  });
}

/** @throws MarmotError (refused) if changes are pending */
export function requirePublished(db: Database, dbPath: string): void {
  const goLogs = listGoChangeLogs(db);
  const pending = goLogs.length > 0 ? goLogs.filter(({ entries }) => entries > 0) : includeDebts(db, countPending(db));
  for (const { mirror, rowids } of findUncapturedRows(db)) {
    pending.push({ table: mirror.table.name, entries: rowids.length });
  }
  for (const { cell: [, table] } of findStreamedBlobs(db)) {
    if (!pending.some((other) => fold(other.table) === table)) pending.push({ table, entries: 1 });
  }
  if (pending.length === 0) return;
  const tables = pending.map(({ table, entries }) => `${table} ${entries}`).join(", ");
  const remedy = goLogs.length > 0
    ? "Run the Go Marmot until it has published them, or use --force."
    : describePublication(db, findDatabase(dbPath, false));
  throw new MarmotError(
    `Cannot clean up ${dbPath}: changes that have not been replicated would be lost (${tables}). ${remedy}`,
    EXIT.refused,
  );
}

/** Marmot does not start on a file that is separated from its node's data directory, so it cannot publish from there. */
function describePublication(db: Database, place: NodePlace): string {
  if (describeTables(db, place) === "own") {
    return "Run Marmot until `marmot status` shows no pending changes, or use --force.";
  }
  return "The file is a copy of a node's database, or was moved without its data directory. For a copy, use --force, " +
    `which keeps its rows. Otherwise, move that directory to ${place.folder}, and run Marmot to publish the changes.`;
}
