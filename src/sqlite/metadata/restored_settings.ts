/**
 * Carries a cluster's settings from its backup to the cluster that starts on the restored database.
 *
 * A restored database has no internal tables, so the settings are written as a view, and only if they differ from those
 * of a new cluster. The first installation moves them to the metadata table, because the cluster may form later.
 */
import type { Database } from "../../core/database_interface.ts";
import { PREFIX, readSchema, type Schema } from "../catalog/introspect.ts";
import { readKeylessMode } from "../catalog/keyless_tables.ts";
import { fold } from "../driver/quote.ts";
import { isSamePolicy, type MergePolicy, readMergePolicy, resolveTablePolicy } from "./merge_policy.ts";
import { SchemaHistory } from "./schema_history.ts";
import { StagedValue } from "./staged_value.ts";

const RESTORED = new StagedValue<ClusterSettings>("restored settings", `${PREFIX}restored_settings`, "settings");

/** Stored as JSON. */
export interface ClusterSettings {
  readonly merge: MergePolicy;
  /** True if tables without a primary key are replicated. */
  readonly keyless: boolean;
}

export const DEFAULT_SETTINGS: ClusterSettings = { merge: { mode: "column", tables: [] }, keyless: true };

/** Returns the settings of the cluster to which a database with internal tables belongs. */
export function readClusterSettings(db: Database): ClusterSettings {
  return { merge: useCurrentNames(db, readMergePolicy(db)), keyless: readKeylessMode(db) !== undefined };
}

/** Resolves renamed tables and columns, because the record of renames is not restored. */
function useCurrentNames(db: Database, policy: MergePolicy): MergePolicy {
  if (policy.tables.length === 0) return policy;
  const names = SchemaHistory.read(db);
  const { tables } = readSchema(db, true);
  const renamed = policy.tables.map((entry) => {
    const table = tables.get(fold(names.resolveTable(entry.table)?.name ?? entry.table));
    return table === undefined ? entry : { table: table.name, ...resolveTablePolicy(policy, table, names) };
  });
  return { ...policy, tables: renamed };
}

/** Writes the settings to a database without internal tables. */
export function writeRestoredSettings(db: Database, settings: ClusterSettings): void {
  if (settings.keyless === DEFAULT_SETTINGS.keyless && isSamePolicy(settings.merge, DEFAULT_SETTINGS.merge)) return;
  RESTORED.stage(db, settings);
}

/** Returns the settings for a cluster that starts on this database: those of its backup, or the defaults. */
export function readInitialSettings(db: Database): ClusterSettings {
  return RESTORED.read(db) ?? DEFAULT_SETTINGS;
}

/** Moves restored settings to the metadata table, which must exist. */
export function storeRestoredSettings(db: Database, schema: Schema): void {
  RESTORED.install(db, schema);
}
