/**
 * Restores a running cluster to a time before a migration. The command replaces the tables on its own node, as an
 * application would, and the node publishes that like any other migration under the write lease.
 */
import type { Database } from "../../../core/database_interface.ts";
import { isMirror, toApplicationName } from "../../../core/table_filter.ts";
import { rmSync } from "../../../runtime/file_entries.ts";
import { readLocalSchema } from "../../../schema/admin.ts";
import { type AgreedSchema, readAppliedSchema } from "../../../schema/cluster_schema.ts";
import type { LocalSchema } from "../../../schema/reconcile.ts";
import { isReadOnlyReplica } from "../../../sqlite/changelog/read_only_triggers.ts";
import type { SchemaChange } from "../../../sqlite/image/file_import.ts";
import { listLabels } from "../../../sqlite/ddl/labels.ts";
import { haveSameMigrations } from "../../../sqlite/ddl/migration_tables.ts";
import { readSchemaObjects } from "../../../sqlite/ddl/schema_objects.ts";
import { readApplicationId, writeApplicationId, writeUserVersion } from "../../../sqlite/ddl/user_version.ts";
import { asyncTransaction } from "../../../sqlite/driver/connection.ts";
import { disableCheckConstraints } from "../../../sqlite/driver/pragmas.ts";
import { fold, id } from "../../../sqlite/driver/quote.ts";
import { attachImage } from "../../../sqlite/image/image_file.ts";
import { replaceTables } from "../../../sqlite/image/import_rows.ts";
import { planRespelling, respell } from "../../../sqlite/image/respell.ts";
import { countRows } from "../../../sqlite/image/row_difference.ts";
import { identifyByName } from "../../../sqlite/image/schema_step.ts";
import { exportTables, listDifferingTables, planImage } from "../../../sqlite/image/whole_tables.ts";
import { readEffectiveFilter } from "../../../sqlite/metadata/backup_metadata.ts";
import { readCapturedTables } from "../../../sqlite/metadata/id_partitions.ts";
import { mayCopyMigrations } from "../../../sqlite/metadata/pending_migration.ts";
import { RestoreBarrierStore } from "../../../sqlite/metadata/restore_barriers.ts";
import { ChangeFeedTable } from "../../../sqlite/writer/change_feed_table.ts";

export interface SchemaRestoreOptions {
  /** A random ID for this restore. */
  readonly id: string;
  /** A connection to the running node's database, separate from the node's own connection. */
  readonly db: Database;
  /** The database at the recovery point, including Marmot's internal tables. */
  readonly past: Database;
  /** The tables to restore. If empty, all replicated tables are restored. */
  readonly only: readonly string[];
}

/** Returns true if the node can publish a migration, and the selected tables have had one since the recovery point. */
export function needsSchemaRestore({ db, past, only }: SchemaRestoreOptions): boolean {
  if (!mayCopyMigrations(db) || isReadOnlyReplica(db)) return false;
  const differing = [...listDifferingTables(db, past)].filter((name) => !isMirror(name));
  if (only.length > 0) {
    const restorable = readCapturedTables(past).tables.map(({ name }) => fold(toApplicationName(name)));
    return only.every((name) => restorable.includes(fold(name))) && only.some((name) => differing.includes(fold(name)));
  }
  const [now, then] = [readLocalSchema(db), readLocalSchema(past)];
  return differing.length > 0 || now.userVersion !== then.userVersion ||
    !haveSameMigrations(now.ledgers, then.ledgers) ||
    hasOtherLabels(readAppliedSchema(db), readAppliedSchema(past), then);
}

/** Returns true if an application has changed a label since the recovery point. */
function hasOtherLabels(now: AgreedSchema, then: AgreedSchema, past: LocalSchema): boolean {
  const labels = { ...listLabels(past, past.applicationId), ...then.labels };
  return Object.entries(now.labels ?? {}).some(([key, value]) => (labels[key] ?? value) !== value);
}

/** Replaces the schema and the rows in one transaction, and returns the number of rows in each restored table. */
export async function restoreSchema(
  options: SchemaRestoreOptions,
  beforeWrite?: () => Promise<void>,
): Promise<Map<string, number>> {
  const { id, db, past, only } = options;
  const isSelected = (table: string) => selects(only, table);
  const tables = readCapturedTables(past).tables.filter(({ name }) => isSelected(name));
  const path = `${past.path}-image`;
  try {
    const image = exportTables(past, path, new Set(tables.map(({ name }) => fold(name))));
    using _image = attachImage(db, path);
    disableCheckConstraints(db);
    await asyncTransaction(db, async () => {
      await beforeWrite?.();
      const objects = [
        ...readSchemaObjects(db).filter(({ table }) => !isSelected(table)),
        ...image.after.objects.filter(({ table }) => isSelected(table)),
      ];
      const selected = {
        ...image,
        after: identifyByName(objects),
        copied: image.copied.filter(({ name }) => isSelected(name)),
      };
      const { step, plan, copied } = planImage(db, selected, readEffectiveFilter(db, { include: [], exclude: [] }));
      replaceTables(db, step, plan, copied);
      const respelling = planRespelling(identifyByName(readSchemaObjects(db)), listLabels(selected.after, 0), objects);
      if (respelling !== undefined) respell(db, respelling);
      if (only.length === 0) {
        writeUserVersion(db, image.userVersion!);
        writeApplicationId(db, readApplicationId(past));
      }
      new ChangeFeedTable(db).recordTables(tables);
      // The barrier follows the migration, and overrides what other nodes have written without seeing it.
      const ends = Object.fromEntries(tables.map(({ name }) => [fold(name), 0]));
      new RestoreBarrierStore(db).recordRestore({ id, tables: ends, places: [null] });
    });
  } finally {
    rmSync(path, { force: true });
  }
  return countRestoredRows(options);
}

export function countRestoredRows({ past, only }: SchemaRestoreOptions): Map<string, number> {
  const tables = readCapturedTables(past).tables.filter(({ name }) => selects(only, name));
  return new Map(tables.map(({ name }) => [toApplicationName(name), countRows(past, `main.${id(name)}`)]));
}

/** Lists what `restoreSchema` does to the definitions of tables and views, including their indexes and triggers. */
export function listSchemaChanges({ db, past, only }: SchemaRestoreOptions): SchemaChange[] {
  const [now, then] = [db, past].map((one) => new Set(readSchemaObjects(one).map(({ table }) => fold(table))));
  const tables = [...listDifferingTables(db, past)].filter((name) => !isMirror(name) && selects(only, name));
  return tables.sort().map((table) => ({
    table,
    action: !now!.has(table) ? "create" : then!.has(table) ? "redefine" : "drop",
  }));
}

function selects(only: readonly string[], table: string): boolean {
  return only.length === 0 || only.map(fold).includes(fold(toApplicationName(table)));
}
