/** Finds the changes that a device has made to a replicated schema. It cannot publish them. See docs/internals/roles.md. */
import type { Database } from "../core/database_interface.ts";
import { toApplicationName } from "../core/table_filter.ts";
import { hasRestrictedId } from "../sqlite/catalog/internal_tables.ts";
import { tokenize } from "../sqlite/catalog/sql_scanner.ts";
import { isReadOnlyReplica } from "../sqlite/changelog/read_only_triggers.ts";
import { hasAllMigrations } from "../sqlite/ddl/migration_tables.ts";
import { objectKey } from "../sqlite/ddl/schema_objects.ts";
import { fold } from "../sqlite/driver/quote.ts";
import { SchemaHistory } from "../sqlite/metadata/schema_history.ts";
import { readLocalSchema } from "./admin.ts";
import { readAppliedSchema } from "./cluster_schema.ts";
import { listSchemaDifferences } from "./reconcile.ts";

export const HISTORY_CHANGE = "the migration history";

/** The parts of a device's schema that a receiver lacks. */
export interface DeviceChanges {
  readonly parts: readonly string[];
  /** The folded names of the device's new tables, if nothing else shows a migration. */
  readonly ownTables?: readonly string[] | undefined;
}

/**
 * Finds what a device has changed since its last cluster schema, as far as other nodes need it for its rows. Its
 * unreplicated tables, ordinary indexes, views and triggers concern only itself.
 */
export function findDeviceChanges(db: Database): DeviceChanges {
  const [local, base, { tables }] = [readLocalSchema(db), readAppliedSchema(db), SchemaHistory.read(db)];
  const differing = new Set(listSchemaDifferences({ ...local, relabeled: {} }, base));
  const logged = [...tables.values()]
    .filter(({ state, shape }) => state === "captured" || (state === "dropped" && shape !== null))
    .map(({ name }) => fold(name));
  const replicated = new Set(logged.map((name) => fold(toApplicationName(name))));
  const changed = [...local.objects, ...base.objects].filter((object) =>
    differing.has(objectKey(object)) && replicated.has(fold(object.table)) &&
    (object.type === "table" || tokenize(object.sql)[1] === "unique")
  );
  const isAhead = local.userVersion > (base.userVersion ?? 0) || !hasAllMigrations(base.ledgers, local.ledgers);
  const parts = [...isAhead ? [HISTORY_CHANGE] : [], ...new Set(changed.map(objectKey))];
  const sharedTables = base.objects.filter(({ type }) => type === "table");
  const changedTables = new Set(changed.map(({ table }) => fold(table)));
  const isMigrated = isAhead || base.version === 0 ||
    sharedTables.some((table) => differing.has(objectKey(table)) || changedTables.has(fold(table.name)));
  if (isMigrated) return { parts };
  return { parts, ownTables: logged.filter((name) => changedTables.has(fold(toApplicationName(name)))) };
}

/** Returns true for a device whose changes since its last cluster schema count like a member's pending migration. */
export function hasDeviceMigration(db: Database): boolean {
  return isDeviceDatabase(db) && readAppliedSchema(db).version > 0 && findDeviceChanges(db).parts.length > 0;
}

/**
 * Returns true for a device that has not applied a cluster schema. It must keep the setting "auto" until then, because
 * nothing else shows that its migration history is new, and that the first image may repeat it.
 */
export function awaitsFirstSchema(db: Database): boolean {
  return isDeviceDatabase(db) && readAppliedSchema(db).version === 0;
}

export function isDeviceDatabase(db: Database): boolean {
  return hasRestrictedId(db) && !isReadOnlyReplica(db);
}
