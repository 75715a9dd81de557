/** The jobs that give a database another node's schema and rows, from a migration's image or from a snapshot. */
import { rmSync } from "node:fs";
import { join } from "node:path";
import type { Database } from "../../core/database_interface.ts";
import { UnsupportedSchemaError } from "../../core/errors.ts";
import { renameDurably } from "../../runtime/atomic_file.ts";
import {
  type AgreedSchema,
  readAppliedSchema,
  readSchemaSetting,
  writeAppliedSchema,
} from "../../schema/cluster_schema.ts";
import { writeMetadata } from "../../sqlite/catalog/internal_tables.ts";
import { schemaVersion } from "../../sqlite/catalog/introspect.ts";
import { countDiscard, countPending } from "../../sqlite/changelog/change_log.ts";
import { ChangeLogMigrator } from "../../sqlite/changelog/log_migration.ts";
import { readStableIds, writeStableIds } from "../../sqlite/ddl/stable_ids.ts";
import { writeUserVersion } from "../../sqlite/ddl/user_version.ts";
import { BusyError, canTakeWriteLock, isStatementRejected, openDatabase } from "../../sqlite/driver/connection.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import { exportTable } from "../../sqlite/image/export_rows.ts";
import { attachImage, createImage, readImageContents } from "../../sqlite/image/image_file.ts";
import { replaceTables, writeAffinities } from "../../sqlite/image/import_rows.ts";
import { LocalRows } from "../../sqlite/image/local_rows.ts";
import { listChangedTables, type SchemaStep, type TablePlan } from "../../sqlite/image/schema_step.ts";
import { exportTables, listDifferingTables, planImage } from "../../sqlite/image/whole_tables.ts";
import { readInstalledState } from "../../sqlite/install/installed_state.ts";
import { invalidateUndo } from "../../sqlite/install/undo_install.ts";
import { deleteTableGaps, hasRows, readGaps } from "../../sqlite/metadata/capture_gaps.ts";
import { GapRows } from "../../sqlite/metadata/gap_rows.ts";
import { IdSequences, readCapturedTables } from "../../sqlite/metadata/id_partitions.ts";
import { deleteParkedChanges, readParkedOrigins } from "../../sqlite/metadata/parked_changes.ts";
import {
  APPLIED_IMAGE_KEY,
  markReplaced,
  readPendingMigration,
  updatePendingMigration,
} from "../../sqlite/metadata/pending_migration.ts";
import { ChangeFeedTable } from "../../sqlite/writer/change_feed_table.ts";
import type { ImageHeader } from "../../wire/image_codec.ts";
import { BULK_ENTRIES } from "../capture/capture.ts";
import { installInJob, type JobContext, type MigrationContents, writeInJob } from "./job_context.ts";
import { LateWrites } from "./late_writes.ts";
import { findUncopyable } from "./origin_jobs.ts";
import { findOverlap } from "./overlap.ts";
import { type EntryKind, OwnWrites } from "./own_writes.ts";
import { locateImage, unpackImage } from "./packed_image.ts";
import { writeShadowTables, writeUnlogged } from "../../sqlite/image/unlogged_state.ts";
import { isExcludedByUser } from "../../core/table_filter.ts";

/** Keeps the tables of the last local migration that the cluster did not accept. */
const DISCARDED_FILE = "discarded-migration.db";

/** Applies a received image in one transaction. Returns the reason, with nothing changed, if it needs a resync. */
export function applyMigration(context: JobContext, header: ImageHeader): string | undefined {
  const { db, folder } = context;
  const paths = locateImage(folder);
  if (!canTakeWriteLock(db)) throw new BusyError("database is locked");
  try {
    if (!unpackImage(paths.incoming, paths.unpacked, header)) return "its image is incomplete on this node";
    using _image = attachImage(db, paths.unpacked);
    const contents = readImageContents<MigrationContents>(db);
    return writeInJob(context, () => {
      const overlap = findOverlap(db, contents);
      if (typeof overlap === "string") {
        // No repair can end while the image blocks the stream. A resync keeps uncaptured writes as it does a migration's.
        const keepsGaps = readGaps(db).length > 0 && readSchemaSetting(db) === "images" && !context.request.readOnly;
        if (keepsGaps && readPendingMigration(db) === undefined) updatePendingMigration(db, () => ({ route: "image" }));
        return overlap;
      }
      writeImage(context, contents, overlap.isRepeated ? "repeated" : "unmigrated", overlap.step);
      for (const table of overlap.shared ?? []) markReplaced(db, table);
      writeMetadata(db, APPLIED_IMAGE_KEY, String(header.id));
    });
  } catch (error) {
    if (error instanceof UnsupportedSchemaError || isStatementRejected(error)) return error.message;
    throw error;
  } finally {
    rmSync(paths.unpacked, { force: true });
  }
}

/** @param ownStep replaces the image's step from one schema to the next */
function writeImage(context: JobContext, contents: MigrationContents, kind: EntryKind, ownStep?: SchemaStep): void {
  const { db, request: { patterns } } = context;
  const { step, plan, copied } = planImage(db, { ...contents, ...ownStep }, patterns);
  const kept = new Set(plan.origins.values().map(({ table }) => table));
  const emptied = [...plan.scope.difference(kept)];
  const former = readInstalledState(db);
  const unreplicated = [...plan.origins].filter(([, { table }]) => !former.captured.has(table));
  const local = new LocalRows(db, unreplicated.map(([name]) => name));
  const reduced = listReducedTables(db, step, plan).filter((table) => isExcludedByUser(table, patterns));
  const writes = new OwnWrites(context, contents, kind);
  writes.take(former, step, emptied);
  const rebuilt = new Map([...plan.scope].map((name) => {
    const origin = plan.origins.get(name);
    const columns = [...origin?.columns ?? []].map(([column, oldColumn]) => [oldColumn, column] as const);
    return [name, { oldName: origin?.table ?? name, columns }];
  }));
  const apply = () => {
    const logs = new ChangeLogMigrator(db);
    for (const table of emptied) {
      deleteParkedChanges(db, table, readParkedOrigins(db, table).newestId);
      // A renamed table brings its own log.
      if (plan.origins.has(table) && logs.has(table)) logs.drop(table);
    }
    replaceTables(db, step, plan, copied, local);
  };
  const installed = installInJob(context, { change: { apply, rebuilt } });
  for (const table of plan.scope) deleteTableGaps(db, table);
  // Two runs of one migration may have been installed in different steps.
  const { before = step.before, after } = contents;
  writeAffinities(
    db,
    contents.affinities,
    kind === "repeated" ? plan.scope.union(listChangedTables({ before, after })) : plan.scope,
  );

  const late = new LateWrites(context, installed);
  const patched = contents.patched.filter(({ name }) => installed.captured.has(fold(name)));
  for (const { name } of copied) late.effects.recordCopy(name);
  // An index that the application fills itself has different rows on each node.
  const isOwnIndex = (index: string, sources: readonly string[]) => sources.length === 0 && !plan.scope.has(index);
  for (const index of writeShadowTables(db, contents.shadows ?? [], patterns, isOwnIndex)) {
    late.effects.outdated.delete(index);
  }
  writes.restore(late, patched);
  late.finish();
  if (contents.unlogged !== undefined) writeUnlogged(db, contents.unlogged, patterns);
  new IdSequences(db).install(installed.captured.values(), installed.names);
  if (installed.hasUndo) invalidateUndo(db, installed.captured.values());
  const written = [...copied, ...patched].flatMap(({ name }) => installed.captured.get(fold(name)) ?? []);
  for (const table of written) new GapRows(db, table, installed.nodeId).saveLastId();
  new ChangeFeedTable(db).recordTables(written);

  if (contents.userVersion !== undefined) writeUserVersion(db, contents.userVersion);
  const unaffected = Object.entries(readStableIds(db)).filter(([name]) => !plan.scope.has(name));
  const own = readPendingMigration(db) === undefined || kind === "discarded" ? {} : Object.fromEntries(unaffected);
  writeStableIds(db, { ...Object.fromEntries(unaffected), ...contents.after.names, ...own });
  writeAppliedSchema(db, contents.after);
  const trimmed = [...local.trimmed].map((name) => plan.origins.get(name)!.table);
  const saved = [...new Set([...trimmed, ...reduced.filter((table) => !(table in contents.after.ledgers))])];
  if (saved.length > 0) saveLocalTables(context, saved, contents.after);
}

/** Lists the tables with rows that are about to be dropped or to lose a column. That may be an unrecognized rename. */
function listReducedTables(db: Database, { before }: SchemaStep, { scope, origins }: TablePlan): string[] {
  const keptColumns = new Map(origins.values().map(({ table, columns }) => [table, columns.size]));
  const isReduced = (table: string) =>
    (keptColumns.get(table) ?? 0) < Object.keys(before.names[table]?.columns ?? {}).length;
  return [...scope].filter((table) => isReduced(table) && hasRows(db, table));
}

/** Saves the former rows of tables, which another connection still sees until the job commits. */
function saveLocalTables({ dbPath, folder, events }: JobContext, tables: readonly string[], after: AgreedSchema): void {
  const file = join(folder, `local-tables-${after.version}.db`);
  using reader = openDatabase(dbPath);
  createImage(reader, `${file}.new`, () => {
    return { after, copied: tables.map((name) => exportTable(reader, name)), patched: [], affinities: [] };
  });
  renameDurably(`${file}.new`, file);
  events.push(["localRowsSetAside", { tables: tables.join(", "), file }]);
}

/** Lists the tables whose local writes, if they have any, are not left to the rest of the resync. */
function listReplaceableTables(db: Database, kind: EntryKind): Set<string> {
  const written = kind === "unmigrated" ? countPending(db) : [];
  const kept = new Set([...written, ...kind === "repeated" ? [] : readGaps(db)].map(({ table }) => fold(table)));
  const all = readCapturedTables(db).tables.map(({ name }) => fold(name));
  const tables = all.filter((name) => !kept.has(name));
  return new Set(findUncopyable(db, tables) === undefined ? tables : []);
}

/**
 * Starts a resync by adopting a snapshot's schema. A migration may have changed the rows of any table, so they are replaced
 * in the same transaction. The resync then compares the tables that could not be replaced.
 */
export function adoptSchema(
  context: JobContext,
  job: { snapshotPath: string; discardsEntries: boolean; isRepeated: boolean },
): void {
  const { db, folder, events } = context;
  using snapshot = openDatabase(job.snapshotPath);
  const version = schemaVersion(db);
  const pending = readPendingMigration(db);
  const kind = job.discardsEntries ? "discarded" : job.isRepeated ? "repeated" : "unmigrated";
  const isDiscarded = pending !== undefined && kind !== "repeated";
  const bulky = countPending(db).filter(({ entries }) => 2 * entries >= BULK_ENTRIES).map(({ table }) => fold(table));
  const replaced = listDifferingTables(db, snapshot).union(new Set(pending && [...pending.replaced, ...bulky]));
  const { unpacked } = locateImage(folder);
  try {
    // A resync that starts over must not replace the saved tables with the cluster's.
    if (isDiscarded && !pending.isDiscarded) {
      const file = join(folder, DISCARDED_FILE);
      exportTables(db, unpacked, replaced);
      renameDurably(unpacked, file);
      events.push(["migrationDiscarded", { file }]);
    }
    const contents = exportTables(snapshot, unpacked, replaced.union(listReplaceableTables(db, kind)));
    const after = { ...readAppliedSchema(snapshot), objects: contents.after.objects };
    using _image = attachImage(db, unpacked);
    writeInJob(context, () => {
      if (schemaVersion(db) !== version) throw new BusyError("the schema is changing");
      if (isDiscarded) updatePendingMigration(db, () => ({ isDiscarded: true }));
      if (job.discardsEntries) countDiscard(db);
      writeImage(context, { ...contents, after }, kind);
      writeAppliedSchema(db, readAppliedSchema(snapshot));
      writeStableIds(db, readStableIds(snapshot));
    });
  } finally {
    rmSync(unpacked, { force: true });
  }
}
