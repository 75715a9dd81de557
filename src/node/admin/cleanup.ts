/** Removes Marmot's tables and triggers from a database. */
import type { Database } from "../../core/database_interface.ts";
import { EXIT, MarmotError } from "../../core/errors.ts";
import { readEffectivePolicy } from "../../sqlite/metadata/autoincrement_policy.ts";
import { DEFAULT_SETTINGS, dropAllButSettings, readSettings } from "../../sqlite/metadata/restored_settings.ts";
import { findDatabase, isRunning, toCommandError, withDatabase } from "../../state/data_directory.ts";
import { countPending } from "../../sqlite/changelog/change_log.ts";
import { COMMAND_BUSY_TIMEOUT_MS, openDatabase, transaction } from "../../sqlite/driver/connection.ts";
import { restoreDeclaredKeys } from "../../sqlite/catalog/autoincrement.ts";
import { dropInternalObjects } from "../../sqlite/catalog/internal_tables.ts";
import { findUncapturedRows } from "../../sqlite/mirror/install_mirrors.ts";

export interface CleanUpOptions {
  readonly dbPath: string;
  /** Remove the change logs even if they contain pending changes. */
  readonly force: boolean;
  /** Leave the settings of the cluster in views, for a new cluster that starts on the database. */
  readonly keepSettings?: boolean | undefined;
}

/**
 * Removes all of Marmot's tables and triggers. The data directory is kept, because it contains the broker's messages.
 * @returns the names of the removed objects
 * @throws MarmotError (conflict) if Marmot is running on the database, or (refused) if changes are pending
 */
export function cleanUp({ dbPath, force, keepSettings }: CleanUpOptions): Promise<{ removed: string[] }> {
  const place = findDatabase(dbPath, false);
  if (isRunning(place)) {
    throw new MarmotError(
      `Cannot clean up ${dbPath}: Marmot is running on this database. Stop it first.`,
      EXIT.conflict,
    );
  }
  try {
    using db = openDatabase(place.dbPath, { busyTimeoutMs: COMMAND_BUSY_TIMEOUT_MS });
    const removed = transaction(db, "IMMEDIATE", () => {
      if (!force) requirePublished(db, dbPath);
      const dropped = keepSettings ? dropAllButSettings(db) : dropInternalObjects(db);
      if (!keepSettings) restoreDeclaredKeys(db);
      return dropped;
    });
    return Promise.resolve({ removed });
  } catch (error) {
    throw toCommandError(dbPath, error);
  }
}

/** Describes each setting that differs from those of a new cluster. */
export function describeSettings(dbPath: string): string[] {
  return withDatabase(dbPath, { readOnly: true }, (db) => {
    const { schema, merge, keyless, idBlock, virtualTables } = readSettings(db);
    const { all, reverted = [] } = readEffectivePolicy(db);
    const tables = merge.tables.map(({ table, mode, max }) =>
      `merge ${table} by ${mode}${max.length > 0 ? `, max ${max.join(", ")}` : ""}`
    );
    return [
      schema && `schema ${schema}`,
      merge.mode !== DEFAULT_SETTINGS.merge.mode && `merge by ${merge.mode}`,
      ...tables,
      !keyless && "tables without a primary key not replicated",
      virtualTables && "virtual tables replicated",
      idBlock !== undefined && `ID block size ${idBlock}`,
      !all && "no automatic AUTOINCREMENT",
      reverted.length > 0 && `no AUTOINCREMENT in ${reverted.join(", ")}`,
    ].filter((setting) => typeof setting === "string");
  });
}

/** @throws MarmotError (refused) if changes are pending */
export function requirePublished(db: Database, dbPath: string): void {
  const pending = countPending(db);
  for (const { mirror, rowids } of findUncapturedRows(db)) {
    pending.push({ table: mirror.table.name, entries: rowids.length });
  }
  if (pending.length === 0) return;
  const tables = pending.map(({ table, entries }) => `${table} ${entries}`).join(", ");
  throw new MarmotError(
    `Cannot clean up ${dbPath}: changes that have not been replicated would be lost (${tables}). ` +
      "Run Marmot until `marmot status` shows no pending changes, or use --force.",
    EXIT.refused,
  );
}
