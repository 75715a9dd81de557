/** The jobs that a migration's origin runs: installing the new schema, exporting the image and acknowledging it. */
import { randomBytes } from "node:crypto";
import type { Database } from "../../core/database_interface.ts";
import { UnsupportedSchemaError } from "../../core/errors.ts";
import { isMirror } from "../../core/table_filter.ts";
import { rmSync } from "../../runtime/file_entries.ts";
import { readLocalSchema } from "../../schema/admin.ts";
import { decodeSchema, encodeSchema, readAppliedSchema, writeAppliedSchema } from "../../schema/cluster_schema.ts";
import { settleOwnLabels } from "../../schema/label_merge.ts";
import { readLineageStart, recordImage } from "../../schema/lineage.ts";
import { buildProposal, listSchemaDifferences, relabelAll } from "../../schema/reconcile.ts";
import { readMetadata, writeMetadata } from "../../sqlite/catalog/internal_tables.ts";
import { hasDerivedKey } from "../../sqlite/catalog/keyless_tables.ts";
import { deleteEntriesThrough, readPendingMarks } from "../../sqlite/changelog/change_log.ts";
import { clearInitialEntries } from "../../sqlite/changelog/initial_entries.ts";
import { ChangeLogMigrator } from "../../sqlite/changelog/log_migration.ts";
import { haveSameMigrations } from "../../sqlite/ddl/migration_tables.ts";
import { readSchemaObjects } from "../../sqlite/ddl/schema_objects.ts";
import { findTableOrigins, writeStableIds } from "../../sqlite/ddl/stable_ids.ts";
import { enclosingTransaction, isStatementRejected } from "../../sqlite/driver/connection.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import {
  canPatch,
  exportPatch,
  exportTable,
  findSuspectColumns,
  readAffinities,
} from "../../sqlite/image/export_rows.ts";
import { exportCapturedKeys } from "../../sqlite/image/fit_image.ts";
import { createImage } from "../../sqlite/image/image_file.ts";
import { canImageReplaceEntries, hasIntermediateRows } from "../../sqlite/image/leased_work.ts";
import {
  chooseCopiedTables,
  countNeededStatements,
  identifyByName,
  listChangedTables,
  planTables,
} from "../../sqlite/image/schema_step.ts";
import { type InstallNote, readInstalledState } from "../../sqlite/install/installed_state.ts";
import { invalidateUndo } from "../../sqlite/install/undo_install.ts";
import { deleteTableGaps, readGaps, recordGap } from "../../sqlite/metadata/capture_gaps.ts";
import { GapRows } from "../../sqlite/metadata/gap_rows.ts";
import { readCapturedTables } from "../../sqlite/metadata/id_partitions.ts";
import { readParkedTables } from "../../sqlite/metadata/parked_changes.ts";
import {
  APPLIED_IMAGE_KEY,
  deletePendingMigration,
  type ExportedState,
  type PendingMigration,
  readPendingMigration,
  updatePendingMigration,
} from "../../sqlite/metadata/pending_migration.ts";
import { readFormerSchema } from "../../sqlite/metadata/schema_history_sync.ts";
import { bytesToHex } from "../../wire/bytes.ts";
import type { ImageHeader } from "../../wire/image_codec.ts";
import { installInJob, type JobContext, type MigrationContents, requireInstalled, writeInJob } from "./job_context.ts";
import { LateWrites } from "./late_writes.ts";
import { locateImage, packImage } from "./packed_image.ts";
import { isReplayable } from "./replayable.ts";
import { resumeBlobWatches, suspendBlobWatches, watchLoggedBlobs } from "./image_blobs.ts";
import { findUniqueInputs } from "../../sqlite/catalog/merge_rules.ts";
import type { Table } from "../../sqlite/catalog/introspect.ts";
import { exportUnlogged, listUnfilledIndexes } from "../../sqlite/image/unlogged_state.ts";

/** Returns the reason if a receiver could not create the changed tables, for example for lack of a collation. */
export function findUncopyable(db: Database, replaced: readonly string[]): string | undefined {
  const step = { before: identifyByName(readAppliedSchema(db).objects), after: identifyByName(readSchemaObjects(db)) };
  try {
    planTables(step, listChangedTables(step).union(new Set(replaced)));
    return undefined;
  } catch (error) {
    if (error instanceof UnsupportedSchemaError || isStatementRejected(error)) return error.message;
    throw error;
  }
}

/** Leaves the pending migration to the registry. Rows that were not prepared for publishing then need a repair. */
export function abandonImage(db: Database): void {
  const { route, replaced } = readPendingMigration(db)!;
  deletePendingMigration(db);
  const logs = new ChangeLogMigrator(db);
  // Other nodes would park the rows of a table that has come and gone.
  const known = { ...readAppliedSchema(db).names, ...readLocalSchema(db).names };
  for (const table of replaced.filter((name) => !(name in known) && !isMirror(name) && logs.has(name))) {
    deleteEntriesThrough(db, table, logs.highest(table));
  }
  if (route !== "image only") return;
  for (const { name: table } of readCapturedTables(db).tables) {
    if (logs.isEmpty(table) && !replaced.includes(fold(table))) continue;
    deleteEntriesThrough(db, table, logs.highest(table));
    recordGap(db, { table, id: bytesToHex(randomBytes(8)), logged: logs.highest(table) }, 1);
  }
}

export interface InstallJob {
  /** See `InstallRequest.lastScannedSeq`. */
  readonly scanned: ReadonlyMap<string, number>;
  /** True if the cluster is certain to accept an image. */
  readonly mayCopy: boolean;
}

export function installMigration(context: JobContext, { scanned, mayCopy }: InstallJob): readonly InstallNote[] {
  return enclosingTransaction(context.db, () => {
    const isUncopyable = () => findUncopyable(context.db, []) !== undefined;
    const migrations = mayCopy && !isUncopyable() ? "copied" : "tracked";
    const lastScannedSeq = (table: string) => scanned.get(fold(table)) ?? 0;
    return installInJob(context, { migrations, isUncopyable, lastScannedSeq }).notes;
  });
}

/** Returns true if nothing but its size has made leased work a pending migration. */
function isLargeWork(db: Database, { isBulk, statements, replaced, isComplete, unlogged }: PendingMigration): boolean {
  if (!isBulk || statements > 0 || replaced.length > 0 || isComplete || unlogged !== undefined) return false;
  const base = readAppliedSchema(db);
  return base.version > 0 && listSchemaDifferences(readLocalSchema(db), base).length === 0;
}

/** Ends the export of work for which an image turns out to be no substitute. */
class NeedsRows extends Error {}

/** Returns undefined if the pending entries must be sent as rows instead. */
export function exportMigration(
  context: JobContext,
  id: number,
): { header: ImageHeader; exported: ExportedState } | undefined {
  const { db, folder } = context;
  const paths = locateImage(folder);
  writeInJob(context, () => {
    // A rename that follows the export must keep the IDs that the other nodes will know.
    writeStableIds(db, readLocalSchema(db).names);
    if (readParkedTables(db).length === 0) return;
    const installed = installInJob(context);
    suspendBlobWatches(db, installed, [...installed.captured.keys()]);
    const late = new LateWrites(context, installed);
    late.applyParked();
    late.finish();
    resumeBlobWatches(db, installed, []);
  });
  try {
    let exported!: ExportedState;
    createImage(db, paths.unpacked, () => {
      requireInstalled(db);
      const pending = readPendingMigration(db)!;
      const ends = [...readPendingMarks(db).ends].map(([table, seq]) =>
        [fold(table), Number(seq), new ChangeLogMigrator(db).readStamp(table, Number(seq))] as const
      );
      const installed = isLargeWork(db, pending) ? readInstalledState(db) : undefined;
      if (installed !== undefined && !canImageReplaceEntries(db, installed)) throw new NeedsRows();
      const contents = {
        ...exportContents(context, pending, new Set(ends.map(([table]) => table)), installed !== undefined),
        workOf: installed?.nodeId,
        unlogged: pending.unlogged && exportUnlogged(db, pending.unlogged, context.request.patterns),
      };
      if (installed !== undefined && contents.patched.some((one) => hasIntermediateRows(db, one))) {
        throw new NeedsRows();
      }
      const schema = encodeSchema(contents.after);
      exported = { id, statements: pending.statements, ends, schema, isReplayable: isReplayable(context, contents) };
      return contents;
    });
    return { header: packImage(paths.unpacked, paths.outgoing, id), exported };
  } catch (error) {
    if (error instanceof NeedsRows) return undefined;
    throw error;
  } finally {
    rmSync(paths.unpacked, { force: true });
  }
}

function exportContents(
  { db, request }: JobContext,
  pending: PendingMigration,
  logged: ReadonlySet<string>,
  isWork: boolean,
): MigrationContents {
  const [base, local] = [readAppliedSchema(db), readLocalSchema(db)];
  const labeled = pending.isComplete || base.version === 0 ? relabelAll(local) : local;
  const proposal = buildProposal(labeled, base, { formerly: readFormerSchema(db) });
  const dropped = proposal.dropped.map((table) =>
    base.dropped.includes(table) ? table : { ...table, isConfirmed: true }
  );
  const decided = pending.isComplete ? proposal.version : base.decided;
  const after = { ...proposal, dropped, decided, streamed: proposal.version };
  const before = { objects: base.objects, names: base.names };
  const origins = findTableOrigins(before.names, after.names, {});
  const captured = readCapturedTables(db).tables.filter(({ name }) => isMirror(name) || fold(name) in after.names);
  const shared = new Set([...captured.map(({ name }) => fold(name)), ...Object.keys(local.ledgers)]);
  const histories = haveSameMigrations(local.ledgers, base.ledgers) ? [] : Object.keys(local.ledgers);
  const rewritten = selectRewritten(pending, captured);
  const unexplained = pending.replaced.filter((name) => !rewritten.has(name));
  const gaps = readGaps(db).map(({ table }) => table);
  const replaced = new Set(pending.isComplete ? shared : [...unexplained, ...gaps, ...histories]);
  // Dropping a column and adding it again takes two statements.
  const mayHideColumns = pending.statements >= countNeededStatements({ before, after }) + 2;
  const patches = captured.flatMap((table) => {
    const name = fold(table.name);
    if (replaced.has(name)) return [];
    const added = table.columns.filter((column) =>
      after.names[name]?.columns[fold(column)] !== undefined && !origins.get(name)?.columns.has(fold(column))
    );
    const suspects = mayHideColumns && !isMirror(name) ? findSuspectColumns(db, table, added) : [];
    suspects.push(...rewritten.get(name)?.filter((column) => !suspects.includes(column)) ?? []);
    if (!logged.has(name) && suspects.length === 0) return [];
    if (!canPatch(db, table)) replaced.add(name);
    return { name, table, added, suspects };
  });
  const lastIds = new Map(captured.map((table) => {
    const rows = new GapRows(db, table, readMetadata(db, "id")!);
    return [fold(table.name), rows.findGap() && rows.readLastId()?.toString()];
  }));
  const unwritten = captured.filter((table) => !hasDerivedKey(table) && !patches.some((one) => one.table === table));
  const needed = chooseCopiedTables(
    { before, after },
    shared,
    replaced,
    new Set(unwritten.map(({ name }) => fold(name))),
  );
  const redefined = [...listChangedTables({ before, after })].filter((name) => !shared.has(name));
  // An import names its indexes itself.
  const indexes = pending.unlogged ? [] : listUnfilledIndexes(db, needed.union(new Set(redefined)), request.patterns);
  const copied = needed.union(new Set(indexes.flatMap(({ sources }) => sources)).intersection(shared));
  for (const table of captured) {
    const name = fold(table.name);
    // No schema precedes a cluster's first image, but a new table has neither explained rows nor a gap.
    const isOld = base.version > 0 ? origins.has(name) : !unexplained.includes(name) || gaps.includes(name);
    if (copied.has(name) && isOld) exportCapturedKeys(db, table);
  }
  return {
    before: pending.isComplete ? undefined : before,
    after,
    userVersion: pending.isComplete || local.userVersion !== base.userVersion ? local.userVersion : undefined,
    copied: [...copied].map((name) => ({ ...exportTable(db, name), lastId: lastIds.get(name) })),
    patched: patches.filter(({ name }) => !copied.has(name))
      .map(({ table, added, suspects }) => exportPatch(db, table, added, suspects, isWork)),
    shadows: indexes.flatMap(({ shadows }) => shadows).map((name) => exportTable(db, name)),
    affinities: readAffinities(db),
  };
}

/** Returns the rewritten columns of the tables in which updating them row by row can violate no constraint. */
function selectRewritten(
  { rewritten = [] }: PendingMigration,
  tables: readonly Table[],
): Map<string, readonly string[]> {
  return new Map(rewritten.filter(([name, columns]) => {
    const table = tables.find((table) => fold(table.name) === name);
    if (table === undefined) return false;
    const identifying = [...table.key.map(fold), ...findUniqueInputs(table)];
    return columns.every((column) => table.columns.includes(column) && !identifying.includes(fold(column)));
  }));
}

/** Deletes the entries that a committed image contains. Returns false if the file has lost that migration. */
export function acknowledgeMigration(context: JobContext, id: number): boolean {
  const { db } = context;
  return writeInJob(context, () => {
    const pending = readPendingMigration(db);
    if (pending?.exported?.id !== id) return false;
    const start = readLineageStart(db);
    const published = decodeSchema(pending.exported.schema);
    writeAppliedSchema(db, published);
    settleOwnLabels(db, published);
    writeMetadata(db, APPLIED_IMAGE_KEY, String(id));
    updatePendingMigration(db, () => ({ exported: undefined }));
    const hasFurtherDdl = pending.statements !== pending.exported.statements;
    const logs = new ChangeLogMigrator(db);
    const installed = readInstalledState(db);
    const { captured, usesLease, nodeId } = installed;
    for (const [table, end, stamp] of pending.exported.ends) {
      // Further DDL may have renamed or replaced the log. Entries that are not found go into the next image again.
      const hasEnd = ({ name }: Table) => stamp !== undefined && logs.readStamp(name, end) === stamp;
      const present = hasFurtherDdl ? captured.values().find(hasEnd)?.name : table;
      if (present === undefined) continue;
      watchLoggedBlobs(db, installed, present, end);
      deleteEntriesThrough(db, present, end);
    }
    if (!hasFurtherDdl) {
      for (const { table } of readGaps(db)) deleteTableGaps(db, table);
      clearInitialEntries(db);
      for (const table of captured.values()) new GapRows(db, table, nodeId).saveLastId();
      if (usesLease) invalidateUndo(db, captured.values());
      deletePendingMigration(db);
    }
    const reinstalls = pending.reinstalls ?? start.reinstalls;
    recordImage(db, { ...start, reinstalls }, pending.exported.isReplayable === true);
    return true;
  });
}
