/**
 * Keeps the other writes of a node that has repeated a migration. Its entries do not show which of them are the
 * migration's, so each row is compared with the cluster's. See docs/internals/migrations.md#repeated-migrations.
 */
import type { Database } from "../../core/database_interface.ts";
import type { Table } from "../../sqlite/catalog/introspect.ts";
import { RowFinder } from "../../sqlite/catalog/table_reader.ts";
import { type ChangeLog, type ClassifiedEntry, deleteEntriesThrough } from "../../sqlite/changelog/change_log.ts";
import { OP_WITHDRAWN } from "../../sqlite/changelog/update_classifier.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import { listPatchedEntries, listRepeatedEntries, readUnmatchedRows } from "../../sqlite/image/compare_rows.ts";
import type { CopiedTable, PatchedTable } from "../../sqlite/image/image_file.ts";
import { refillVirtualTables } from "../../sqlite/image/local_effects.ts";
import { GapRows } from "../../sqlite/metadata/gap_rows.ts";
import { isIdenticalValue, OP_DELETE, OP_INSERT, type SqlValue } from "../../wire/change.ts";
import { isCounted } from "../../wire/counted_rows.ts";
import { serializeKey } from "../../wire/row_key.ts";
import { type LateWrites, listWritten, pick } from "./late_writes.ts";

type Values = readonly SqlValue[];

/** A row that this node may have written. */
interface OwnRow {
  readonly key: Values;
  /** Undefined if it was deleted. */
  readonly values: Values | undefined;
  readonly entries: readonly ClassifiedEntry[];
  /** True if this node has inserted it. */
  readonly isNew: boolean;
  /** The columns that may have been written without triggers. */
  readonly uncaptured?: readonly number[];
}

export interface OwnRows {
  readonly shape: ChangeLog["shape"];
  readonly rows: readonly OwnRow[];
}

interface CopyState {
  readonly isNewTable: boolean;
  /** False for a snapshot, which also lacks the rows that other nodes have deleted in the skipped messages. */
  readonly isCaughtUp: boolean;
}

/** Empties the change log of a table that is about to be copied, and returns the rows that differ from the copy. */
export function takeCopiedRows(db: Database, late: LateWrites, image: CopiedTable, state: CopyState): OwnRows[] {
  const { installed: { captured, nodeId, schema: { encoding } }, logs } = late.mapping;
  const [table, log] = [captured.get(fold(image.name)), logs.get(fold(image.name))!];
  if (table === undefined) return [];
  const gap = new GapRows(db, table, nodeId);
  const hasGap = gap.findGap() !== undefined;
  if (!hasGap && log.lowest() === undefined) return [];
  const unmatched = readUnmatchedRows(db, "local", { table, image, encoding });
  const differing = new Map(unmatched.map((values) => [nameKey(table, values), values]));
  const logged = groupEntries(
    table,
    log,
    ({ op }, name) => differing.has(name) || op === OP_DELETE || op === OP_INSERT,
  );
  const isUncapturedInsert = gap.readLastId() === undefined
    ? (key: Values) => state.isCaughtUp && gap.readSettled(key) === undefined
    : gap.createInsertTest();
  const finder = new RowFinder(db, table, encoding);
  const deleted = [...logged].filter(([name, entries]) => !differing.has(name) && entries.at(-1)!.op === OP_DELETE)
    .map(([, entries]) => describeLoggedRow(table, entries));
  const rows = finder.withKeys(
    () => deleted.map(({ key }) => key),
    () => deleted.filter(({ key }) => !finder.read(key)),
  );
  for (const [name, values] of differing) {
    const [key, entries] = [readKey(table, values), logged.get(name) ?? []];
    const settled = hasGap ? gap.readSettled(key) ?? [] : table.columns;
    const uncaptured = [...values.keys()].filter((index) => !settled.includes(table.columns[index]!));
    const isNew = (state.isNewTable && entries[0]?.before === undefined) || hasInsert(entries) ||
      (hasGap && isUncapturedInsert(key));
    if (entries.length + uncaptured.length > 0) rows.push({ key, values, entries, isNew, uncaptured });
  }
  deleteEntriesThrough(db, table.name, log.highest());
  return [{ shape: log.shape, rows }];
}

/** After a patch, removes from the change log what the patch has overwritten, and returns those rows. */
export function takePatchedRows(db: Database, late: LateWrites, patch: PatchedTable): OwnRows {
  const [table, log] = [
    late.mapping.installed.captured.get(fold(patch.name))!,
    late.mapping.logs.get(fold(patch.name))!,
  ];
  log.delete(listRepeatedEntries(db, table, patch));
  const [replaced, updated] = [listPatchedEntries(db, patch, "deletes"), listPatchedEntries(db, patch, "updates")];
  const logged = [...groupEntries(table, log, ({ seq }) => replaced.has(seq) || updated.has(seq)).values()];
  const columns = patch.updated.map((column) => table.columns.indexOf(column));
  // The cluster's values of the other columns are unknown, so this node's writes to them must stay pending.
  for (const entry of logged.flat().filter(({ classification }) => classification?.kind === "patch")) {
    const written = listWritten(entry);
    if (written.every((column) => columns.includes(column))) replaced.add(entry.seq);
    else if (columns.length > 0) log.removeFromPatch(entry.seq, columns);
  }
  // The rows that an entry has displaced on this node are gone, so it must still displace them on the others.
  for (const { seq, op, classification } of table.uniques.length > 0 ? logged.flat() : []) {
    if (op !== OP_DELETE && classification?.kind !== "patch" && replaced.delete(seq)) log.withdraw(seq);
  }
  log.delete([...replaced]);
  return { shape: log.shape, rows: logged.map((entries) => describeLoggedRow(table, entries)) };
}

/** Writes what the image lacks as ordinary changes, and logs the values that lose. */
export function mergeOwnRows(db: Database, late: LateWrites, { shape, rows }: OwnRows): void {
  const { captured, schema } = late.mapping.installed;
  const table = captured.get(fold(shape.table));
  const hasSameKey = String(table?.key) === String(shape.key.map((index) => shape.columns[index]));
  const finder = table && hasSameKey ? new RowFinder(db, table, schema.encoding) : undefined;
  // Deletes come first and inserts last, because they free and take UNIQUE values.
  const rank = ({ values, isNew }: OwnRow) => values === undefined ? 0 : isNew ? 2 : 1;
  const sorted = rows.toSorted((a, b) => rank(a) - rank(b));
  const keys = sorted.map(({ key }) => key);
  const found = finder?.withKeys(() => keys, () => keys.map((key) => finder.read(key)));
  const indexes = shape.columns.map((column) => table?.columns.indexOf(column) ?? -1);
  late.effects.write(shape.table, "captured", () => {
    for (const [i, own] of sorted.entries()) {
      const cluster = found?.[i] && indexes.map((index) => found[i]![index] ?? null);
      const merge = isCounted(shape) ? mergeCopies : mergeRow;
      if (found === undefined || !merge(late, shape, own, cluster)) late.rejectRow(shape, own.key, own.values);
    }
  });
  refillVirtualTables(db, ({ mirror }) => mirror === shape.table);
}

/** Returns false if the write does not fit the table. */
function mergeRow(late: LateWrites, shape: OwnRows["shape"], own: OwnRow, cluster: Values | undefined): boolean {
  const { values, entries, isNew, uncaptured } = own;
  if (cluster === undefined) {
    if (values !== undefined && isNew) return late.insert(shape.table, pick(shape, values, [...values.keys()]));
    if (values !== undefined) late.recordLoss(shape, "update/delete", values);
    return true;
  }
  const where = pick(shape, cluster, shape.key);
  if (values === undefined) {
    const isAnother = isNew && !cluster.every((value, i) => isIdenticalValue(value, entries[0]!.values[i]!));
    if (isAnother) late.recordLoss(shape, "update/delete", cluster);
    return late.fit(shape.table, { op: "delete", where, values: [] });
  }
  // Without column merge, an update does not show which columns it has changed.
  const isWholeRow = !isNew && shape.merge === undefined && entries.length > 0;
  const [winner, loser] = [[...cluster], [...cluster]];
  for (const column of values.keys()) {
    const { history, changes } = traceColumn(entries, column);
    if (changes === 0 && !uncaptured?.includes(column)) continue;
    const value = uncaptured === undefined ? history.at(-1)! : values[column]!;
    if (history.some((one) => isIdenticalValue(one, cluster[column]!))) winner[column] = loser[column] = value;
    // The migration explains one change. Its result differs if it generates values or has read outdated ones.
    else if (changes > 1 || isWholeRow) winner[column] = value;
    else loser[column] = value;
  }
  const listDifferences = (other: Values) => [...winner.keys()].filter((i) => !isIdenticalValue(winner[i]!, other[i]!));
  if (!late.fit(shape.table, { op: "update", where, values: pick(shape, winner, listDifferences(cluster)) })) {
    return false;
  }
  const kind = isNew && entries.length > 0 ? "insert/insert" : "update/update";
  if (listDifferences(loser).length > 0) late.recordLoss(shape, kind, loser, winner);
  return true;
}

/** In a table without a key, a write sets the number of equal rows. Without an entry, it can only have added some. */
function mergeCopies(late: LateWrites, shape: OwnRows["shape"], own: OwnRow, cluster: Values | undefined): boolean {
  const missing = Number(own.values?.[0] ?? 0) - Number(cluster?.[0] ?? 0);
  if (missing === 0 || (own.entries.length === 0 && missing < 0)) return true;
  if (own.entries.length === 0 && !own.isNew) return false;
  const row = pick(shape, own.values ?? cluster!, shape.key);
  const change = { op: missing > 0 ? "insert" : "delete", where: row, values: row } as const;
  return Array.from({ length: Math.abs(missing) }).every(() => late.fit(shape.table, change));
}

/** Returns the values that a column had before and after each of its changes. */
function traceColumn(entries: readonly ClassifiedEntry[], column: number): { history: SqlValue[]; changes: number } {
  const history: SqlValue[] = [];
  let changes = 0;
  let previous: SqlValue | undefined;
  for (const { op, before, values } of entries.filter(({ op }) => op !== OP_DELETE)) {
    const old = before !== undefined ? before[column] : op === OP_INSERT ? undefined : previous;
    previous = values[column]!;
    if (old !== undefined && isIdenticalValue(old, previous)) continue;
    history.push(...old === undefined ? [] : [old], previous);
    changes++;
  }
  return { history, changes };
}

function groupEntries(
  table: Table,
  log: ChangeLog,
  isWanted: (entry: ClassifiedEntry, name: string) => boolean,
): Map<string, ClassifiedEntry[]> {
  const name = ({ values }: ClassifiedEntry) => nameKey(table, values);
  const entries = log.readEntries(0, log.highest()).filter((one) => one.op < OP_WITHDRAWN && isWanted(one, name(one)));
  return Map.groupBy(entries, name);
}

function describeLoggedRow(table: Table, entries: readonly ClassifiedEntry[]): OwnRow {
  const { op, values } = entries.at(-1)!;
  const key = readKey(table, values);
  return { key, values: op === OP_DELETE ? undefined : values, entries, isNew: hasInsert(entries) };
}

function hasInsert(entries: readonly ClassifiedEntry[]): boolean {
  return entries.some(({ op, classification }) => op === OP_INSERT || classification?.kind === "new row");
}

function readKey({ keyIndexes }: Table, values: Values): Values {
  return keyIndexes.map((index) => values[index]!);
}

function nameKey(table: Table, values: Values): string {
  return serializeKey(readKey(table, values), table.collations);
}
