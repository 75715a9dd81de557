/** The jobs that give a database another node's schema and rows, from a migration's image or from a snapshot. */
import { join } from "node:path";
import type { Database } from "../../core/database_interface.ts";
import { UnsupportedSchemaError } from "../../core/errors.ts";
import { formatCount } from "../../core/format.ts";
import { renameDurably } from "../../runtime/atomic_file.ts";
import { rmSync } from "../../runtime/file_entries.ts";
import { hasLittleMemory } from "../../runtime/memory_limit.ts";
import { type AgreedSchema, readAppliedSchema, writeAppliedSchema } from "../../schema/cluster_schema.ts";
import { readLocalSchema } from "../../schema/admin.ts";
import { LabelMerge } from "../../schema/label_merge.ts";
import { readLineageStart, recordImage } from "../../schema/lineage.ts";
import type { Rebase } from "../../schema/rebase.ts";
import { writeMetadata } from "../../sqlite/catalog/internal_tables.ts";
import { schemaVersion } from "../../sqlite/catalog/introspect.ts";
import { countDiscard, countPending } from "../../sqlite/changelog/change_log.ts";
import { ChangeLogMigrator } from "../../sqlite/changelog/log_migration.ts";
import type { MigrationPlan } from "../../sqlite/ddl/migration_planner.ts";
import { readSchemaObjects } from "../../sqlite/ddl/schema_objects.ts";
import { readStableIds, writeStableIds } from "../../sqlite/ddl/stable_ids.ts";
import { writeUserVersion } from "../../sqlite/ddl/user_version.ts";
import { BusyError, canTakeWriteLock, isStatementRejected, openDatabase } from "../../sqlite/driver/connection.ts";
import { setPageCacheSize } from "../../sqlite/driver/pragmas.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import { exportTable } from "../../sqlite/image/export_rows.ts";
import { attachImage, type CopiedTable, createImage, readImageContents } from "../../sqlite/image/image_file.ts";
import { replaceTables, writeAffinities } from "../../sqlite/image/import_rows.ts";
import { LocalRows } from "../../sqlite/image/local_rows.ts";
import { compareByName, listChangedTables, type SchemaStep, type TablePlan } from "../../sqlite/image/schema_step.ts";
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
import { DISCARDED_FILE, SAVED_TABLES_INFIX } from "../../state/set_aside.ts";
import type { ImageHeader } from "../../wire/image_codec.ts";
import { BULK_ENTRIES } from "../capture/capture.ts";
import { resumeBlobWatches, suspendBlobWatches } from "./image_blobs.ts";
import { changeSchema, installInJob, type JobContext, type MigrationContents, writeInJob } from "./job_context.ts";
import { LateWrites } from "./late_writes.ts";
import { findUncopyable } from "./origin_jobs.ts";
import { findOverlap, planResyncRebase } from "./overlap.ts";
import { withoutOwnIndexes } from "./own_indexes.ts";
import { OwnSchema } from "./own_schema.ts";
import { type EntryKind, OwnWrites } from "./own_writes.ts";
import { locateImage, unpackImage } from "./packed_image.ts";
import { renumberForSnapshot } from "./renumber_jobs.ts";
import { isReplayable } from "./replayable.ts";
import { listUnfilledIndexes, writeShadowTables, writeUnlogged } from "../../sqlite/image/unlogged_state.ts";
import { isExcludedByUser } from "../../core/table_filter.ts";

/**
 * The indexes of a table's own constraints are filled row by row. If their values are random, as UUIDs are, SQLite's
 * default of 2 MB reads and writes a page for each row.
 */
const CACHE_BYTES = 32 * 1024 * 1024;
const SMALL_CACHE_BYTES = 8 * 1024 * 1024;

export interface ApplyJob extends ImageHeader {
  /** See `findOverlap`. */
  readonly latest?: AgreedSchema | undefined;
}

/** Applies a received image in one transaction. Returns the reason, with nothing changed, if it needs a resync. */
export function applyMigration(context: JobContext, { latest, ...header }: ApplyJob): string | undefined {
  const { db, folder } = context;
  const paths = locateImage(folder);
  if (!canTakeWriteLock(db)) throw new BusyError("database is locked");
  try {
    context.onStep?.("unpacking");
    if (!unpackImage(paths.incoming, paths.unpacked, header)) return "its image is incomplete on this node";
    using _image = attachImage(db, paths.unpacked);
    enlargeCache(db);
    const contents = readImageContents<MigrationContents>(db);
    const write = () => {
      const overlap = findOverlap(db, contents, latest);
      if (typeof overlap === "string") throw new UnsupportedSchemaError(overlap);
      if (latest && overlap.rebase?.contradicted.length) {
        throw new UnsupportedSchemaError("it contradicts a schema change of this node");
      }
      const start = readLineageStart(db);
      const labels = new LabelMerge(db, readLocalSchema(db), contents.after, contents.before !== undefined);
      if (overlap.rebase === undefined) writeImage(context, contents, "unmigrated");
      else writeRebased(context, contents, overlap.rebase, latest !== undefined);
      labels.finish((apply) => changeSchema(context, apply));
      for (const table of overlap.shared ?? []) markReplaced(db, table);
      writeMetadata(db, APPLIED_IMAGE_KEY, String(header.id));
      recordImage(db, start, isReplayable(context, contents));
    };
    writeInJob(context, () => {
      withoutOwnIndexes(context, contents.after, listTouchedTables(contents), write);
      context.onStep?.("committing");
    });
  } catch (error) {
    return explainRejection(context, error);
  } finally {
    rmSync(paths.unpacked, { force: true });
  }
}

/** Returns undefined for an image that replaces the whole schema. */
function listTouchedTables({ before, after, copied, patched }: MigrationContents): Set<string> | undefined {
  const written = new Set([...copied, ...patched].map(({ name }) => fold(name)));
  return before && listChangedTables({ before, after }).union(written);
}

function enlargeCache(db: Database): void {
  setPageCacheSize(db, hasLittleMemory() ? SMALL_CACHE_BYTES : CACHE_BYTES);
}

/** Returns why an image does not fit, after its transaction was rolled back. Any other error is thrown again. */
function explainRejection({ events }: JobContext, error: unknown): string {
  if (!(error instanceof UnsupportedSchemaError || isStatementRejected(error))) throw error;
  events.length = 0;
  return error.message;
}

function writeRebased(context: JobContext, contents: MigrationContents, rebase: Rebase, mayPublish: boolean): void {
  const { overruled, order, isRepeated } = rebase;
  if (overruled.size > 0 || order === "diverged") saveDiscardedTables(context, overruled);
  const schema = new OwnSchema(context.db, contents, rebase);
  const reused = [...schema.listReusedColumns(), ...schema.listReturningColumns()];
  if (reused.length > 0) {
    const file = saveTables(context, "own", [...new Set(reused.map(([table]) => table))], contents.after);
    context.events.push(["columnValuesUncertain", { columns: reused.map((one) => one.join(".")).join(", "), file }]);
  }
  writeImage(context, schema.contents, isRepeated ? "repeated" : "unmigrated", schema);
  schema.restoreUniqueIndexes(context);
  schema.finish(mayPublish);
}

function saveDiscardedTables({ dbPath, folder, events }: JobContext, tables: ReadonlySet<string>): void {
  const file = join(folder, DISCARDED_FILE);
  using reader = openDatabase(dbPath);
  exportTables(reader, `${file}.new`, tables);
  renameDurably(`${file}.new`, file);
  events.push(["migrationDiscarded", { tables: [...tables].join(", "), file }]);
}

function writeImage(
  context: JobContext,
  contents: MigrationContents,
  kind: EntryKind,
  ownSchema?: OwnSchema,
): void {
  const { db, events, request: { patterns } } = context;
  const ownStep = ownSchema && compareByName(ownSchema.step.before, ownSchema.step.after);
  const { step, plan, copied } = planImage(db, { ...contents, ...ownStep }, patterns);
  const kept = new Set(plan.origins.values().map(({ table }) => table));
  const emptied = [...plan.scope.difference(kept)];
  const former = readInstalledState(db);
  const unreplicated = [...plan.origins].filter(([, { table }]) => !former.captured.has(table));
  const local = new LocalRows(db, unreplicated.map(([name]) => name));
  const reduced = listReducedTables(db, step, plan).filter((table) => isExcludedByUser(table, patterns));
  suspendBlobWatches(db, former, listBothNames([...copied, ...contents.patched], plan));
  const writes = new OwnWrites(context, contents, kind, ownSchema);
  // A step that matches tables by name does not show the renames that pending writes must follow.
  const renames = ownSchema?.step ?? (contents.before ? step : { before: readLocalSchema(db), after: contents.after });
  writes.take(former, renames, emptied);
  const apply = () => {
    const logs = new ChangeLogMigrator(db);
    for (const table of emptied) {
      deleteParkedChanges(db, table, readParkedOrigins(db, table).newestId);
      // A renamed table brings its own log.
      if (plan.origins.has(table) && logs.has(table)) logs.drop(table);
    }
    context.onStep?.(`changing ${formatCount(plan.scope.size, "table")}`);
    replaceTables(db, step, plan, copied, local);
  };
  const installed = installInJob(context, { change: { apply, rebuilt: describeRebuilds(plan) } });
  for (const table of plan.scope) deleteTableGaps(db, table);
  // Two runs of one migration may have been installed in different steps.
  const { before = step.before, after } = contents;
  writeAffinities(
    db,
    contents.affinities,
    kind === "repeated" ? plan.scope.union(listChangedTables({ before, after })) : plan.scope,
  );

  const late = new LateWrites(context, installed, writes.sums);
  const patched = contents.patched.filter(({ name }) => installed.captured.has(fold(name)));
  for (const { name } of copied) late.effects.recordCopy(name);
  // An index that the application fills itself has different rows on each node.
  const isOwnIndex = (index: string, sources: readonly string[]) => sources.length === 0 && !plan.scope.has(index);
  for (const index of writeShadowTables(db, contents.shadows ?? [], patterns, isOwnIndex)) {
    late.effects.outdated.delete(index);
  }
  context.onStep?.("merging rows");
  writes.restore(late, patched);
  ownSchema?.restoreRows(late);
  late.finish(ownSchema?.dropped);
  if (contents.unlogged !== undefined) writeUnlogged(db, contents.unlogged, patterns);
  new IdSequences(db).install(installed.captured.values(), installed.names);
  if (installed.usesLease) invalidateUndo(db, installed.captured.values());
  const written = [...copied, ...patched].flatMap(({ name }) => installed.captured.get(fold(name)) ?? []);
  for (const table of written) new GapRows(db, table, installed.nodeId).saveLastId();
  new ChangeFeedTable(db).recordTables(written);
  resumeBlobWatches(db, installed, written);

  if (contents.userVersion !== undefined) writeUserVersion(db, contents.userVersion);
  if (after.version > 0) storeClusterSchema(db, after, plan, kind);
  const trimmed = [...local.trimmed].map((name) => plan.origins.get(name)!.table);
  const saved = [...new Set([...trimmed, ...reduced.filter((table) => !(table in contents.after.ledgers))])];
  if (saved.length === 0) return;
  events.push(["localRowsSetAside", { tables: saved.join(", "), file: saveTables(context, "local", saved, after) }]);
}

/** Lists the case-folded names that tables have before and after an image. */
function listBothNames(tables: readonly { readonly name: string }[], { origins }: TablePlan): string[] {
  return tables.map(({ name }) => fold(name)).flatMap((name) => [name, origins.get(name)?.table ?? name]);
}

function describeRebuilds({ scope, origins }: TablePlan): MigrationPlan["rebuilt"] {
  return new Map([...scope].map((name) => {
    const origin = origins.get(name);
    const columns = [...origin?.columns ?? []].map(([column, oldColumn]) => [oldColumn, column] as const);
    return [name, { oldName: origin?.table ?? name, columns }];
  }));
}

/** A pending migration keeps its IDs for the tables that the image has not affected. */
function storeClusterSchema(db: Database, after: AgreedSchema, { scope }: TablePlan, kind: EntryKind): void {
  const unaffected = Object.fromEntries(Object.entries(readStableIds(db)).filter(([name]) => !scope.has(name)));
  const own = readPendingMigration(db) === undefined || kind === "discarded" ? {} : unaffected;
  writeStableIds(db, { ...unaffected, ...after.names, ...own });
  writeAppliedSchema(db, after);
}

/** Lists the tables with rows that are about to be dropped or to lose a column. That may be an unrecognized rename. */
function listReducedTables(db: Database, { before }: SchemaStep, { scope, origins }: TablePlan): string[] {
  const keptColumns = new Map(origins.values().map(({ table, columns }) => [table, columns.size]));
  const isReduced = (table: string) =>
    (keptColumns.get(table) ?? 0) < Object.keys(before.names[table]?.columns ?? {}).length;
  return [...scope].filter((table) => isReduced(table) && hasRows(db, table));
}

/** Saves the former rows of tables, which another connection still sees until the job commits. */
function saveTables({ dbPath, folder }: JobContext, kind: string, tables: string[], after: AgreedSchema): string {
  const file = join(folder, `${kind}${SAVED_TABLES_INFIX}${after.version}.db`);
  using reader = openDatabase(dbPath);
  createImage(reader, `${file}.new`, () => {
    return { after, copied: tables.map((name) => exportTable(reader, name)), patched: [], affinities: [] };
  });
  renameDurably(`${file}.new`, file);
  return file;
}

/** Lists the tables whose local writes, if they have any, are not left to the rest of the resync. */
function listReplaceableTables(db: Database, kind: EntryKind): Set<string> {
  const written = kind === "unmigrated" ? countPending(db) : kind === "discarded" ? readGaps(db) : [];
  const kept = new Set(written.map(({ table }) => fold(table)));
  const all = readCapturedTables(db).tables.map(({ name }) => fold(name));
  const tables = all.filter((name) => !kept.has(name));
  return new Set(findUncopyable(db, tables) === undefined ? tables : []);
}

export interface AdoptJob {
  readonly snapshotPath: string;
  /**
   * What becomes of this node's schema. With "keep", only the tables with a capture gap are replaced. "rebase" keeps the
   * changes that fit the cluster's. "replace" keeps none, and "discard" also discards the pending writes.
   */
  readonly own: "keep" | "rebase" | "replace" | "discard";
}

/**
 * Starts a resync by adopting a snapshot's schema. A migration may have changed the rows of any table, so they are replaced
 * in the same transaction. The resync then compares the tables that could not be replaced.
 * @returns the tables that keep another definition than the snapshot's, or the reason why nothing was changed
 */
export function adoptSchema(context: JobContext, { snapshotPath, own }: AdoptJob): ReadonlySet<string> | string {
  const { db, folder } = context;
  using snapshot = openDatabase(snapshotPath);
  const version = schemaVersion(db);
  const pending = readPendingMigration(db);
  const { unpacked } = locateImage(folder);
  try {
    const cluster = own === "rebase" && { ...readAppliedSchema(snapshot), ...readLocalSchema(snapshot) };
    const rebase = cluster ? planResyncRebase(db, cluster) : undefined;
    // Without a history, any pending write may be the one that records the migration's version.
    const mayKeepWrites = rebase?.isDecided && (rebase.order === "diverged" || pending === undefined);
    if (rebase?.contradicted[0] && !mayKeepWrites) return `the cluster defines ${rebase.contradicted[0]} differently`;
    const kind = own === "discard" ? "discarded" : rebase?.isRepeated ? "repeated" : "unmigrated";
    const isDiscarded = pending !== undefined && rebase === undefined;
    const bulky = countPending(db).filter(({ entries }) => 2 * entries >= BULK_ENTRIES).map(({ table }) => fold(table));
    const differing = listDifferingTables(db, snapshot);
    const replaced = differing.union(new Set(pending && [...pending.replaced, ...bulky]));
    // A resync that starts over must not replace the saved tables with the cluster's.
    if (isDiscarded && !pending.isDiscarded) saveDiscardedTables(context, replaced);
    const gaps = new Set(kind === "discarded" ? [] : readGaps(db).map(({ table }) => table));
    const others = own === "keep" ? [] : [...replaced, ...rebase?.kept ?? [], ...listReplaceableTables(db, kind)];
    const tables = gaps.union(new Set(others));
    // A node that keeps its schema also keeps its settings, and the indexes that it defines differently.
    const indexes = listUnfilledIndexes(snapshot, tables, context.request.patterns).filter(({ index, sources }) =>
      own !== "keep" || (sources.length > 0 && ![index, ...sources].some((name) => differing.has(name)))
    );
    const exported = exportTables(snapshot, unpacked, tables, indexes);
    const isNeeded = ({ name }: CopiedTable) =>
      gaps.has(fold(name)) || indexes.some(({ sources }) => sources.includes(fold(name)));
    const source = own === "keep" ? db : snapshot;
    const [applied, names] = [readAppliedSchema(source), readStableIds(source)];
    const contents = {
      ...exported,
      ...own === "keep" &&
        { copied: exported.copied.filter(isNeeded), userVersion: undefined },
      after: { ...applied, objects: readSchemaObjects(source) },
    };
    using _image = attachImage(db, unpacked);
    enlargeCache(db);
    writeInJob(context, () => {
      if (schemaVersion(db) !== version) throw new BusyError("the schema is changing");
      if (isDiscarded) updatePendingMigration(db, () => ({ isDiscarded: true }));
      if (own === "discard") countDiscard(db);
      const copied = contents.copied.map(({ name }) => fold(name));
      // During a migration all children follow a renumbered row, so it must move before the snapshot's children arrive.
      if (pending !== undefined && kind === "unmigrated") renumberForSnapshot(context, snapshotPath, copied);
      const keepsOwn = rebase !== undefined && !rebase.isDecided && rebase.order !== "diverged";
      const labels = new LabelMerge(db, readLocalSchema(db), contents.after, keepsOwn);
      const write = () => {
        if (rebase !== undefined) writeRebased(context, contents, rebase, true);
        else writeImage(context, contents, kind);
        if (applied.version === 0) return;
        writeAppliedSchema(db, applied);
        if (rebase === undefined) writeStableIds(db, names);
        if (own !== "keep") labels.finish((apply) => changeSchema(context, apply));
      };
      if (own === "replace") withoutOwnIndexes(context, contents.after, undefined, write);
      else write();
    });
    return new Set(rebase && [...rebase.kept, ...rebase.uniques.map(({ table }) => fold(table))]);
  } catch (error) {
    return explainRejection(context, error);
  } finally {
    rmSync(unpacked, { force: true });
  }
}
