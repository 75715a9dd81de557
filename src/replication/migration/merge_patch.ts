/**
 * Applies an image's patch to a table with pending entries. The cluster's values outside the patch are unknown, so the
 * entries that write them stay in the change log.
 */
import type { Database } from "../../core/database_interface.ts";
import type { Table } from "../../sqlite/catalog/introspect.ts";
import { RowFinder } from "../../sqlite/catalog/table_reader.ts";
import type { ChangeLog, ClassifiedEntry } from "../../sqlite/changelog/change_log.ts";
import { correctEntries } from "../../sqlite/changelog/correct_entries.ts";
import { fold, indexOfName } from "../../sqlite/driver/quote.ts";
import type { TextEncoding } from "../../sqlite/driver/values.ts";
import { listPatchedEntries, listRepeatedEntries, readLostUpdates } from "../../sqlite/image/compare_rows.ts";
import type { PatchedTable } from "../../sqlite/image/image_file.ts";
import { insertPatchedRows, patchExistingRows } from "../../sqlite/image/import_rows.ts";
import { OP_DELETE, type Values } from "../../wire/change.ts";
import { type LateWrites, listWritten, pick } from "./late_writes.ts";
import { mergeOwnRows } from "./merge_rows.ts";
import {
  describeLoggedRow,
  groupEntries,
  type OwnRow,
  readUncapturedRows,
  type Repetition,
  SAMPLED_ROWS,
} from "./own_rows.ts";

export function isPatch({ classification }: ClassifiedEntry): boolean {
  return classification?.kind === "patch";
}

/** Takes the entries of rows that an image replaces out of the log. */
export function removeEntries(table: Table, log: ChangeLog, entries: readonly ClassifiedEntry[]): void {
  const covered: number[] = [];
  for (const entry of entries) {
    // The rows that an entry has displaced on this node are gone, so it must still displace them on the others.
    if (table.uniques.length > 0 && entry.op !== OP_DELETE && !isPatch(entry)) log.withdraw(entry.seq);
    else covered.push(entry.seq);
  }
  log.delete(covered);
}

export class PatchMerge {
  private readonly table: Table;
  private readonly log: ChangeLog;
  private readonly encoding: TextEncoding;
  private readonly finder: RowFinder;

  constructor(
    private readonly db: Database,
    private readonly late: LateWrites,
    private readonly patch: PatchedTable,
    private readonly repetition: Repetition | undefined,
  ) {
    const { installed, logs } = late.mapping;
    this.table = installed.captured.get(fold(patch.name))!;
    this.log = logs.get(fold(patch.name))!;
    this.encoding = installed.schema.encoding;
    this.finder = new RowFinder(db, this.table, this.encoding);
  }

  run(): void {
    const uncaptured = readUncapturedRows(this.db, this.late, this.patch);
    this.mergeEntries(uncaptured !== undefined);
    if (uncaptured !== undefined) mergeOwnRows(this.db, this.late, uncaptured);
  }

  private mergeEntries(hasUncapturedWrites: boolean): void {
    const { db, patch, finder } = this;
    if (this.log.lowest() === undefined) {
      return this.writeUncaptured(() => {
        patchExistingRows(db, patch);
        insertPatchedRows(db, patch);
      });
    }
    this.writeUncaptured(() => patchExistingRows(db, patch));
    this.mergeUpdatedRows();
    const exposed = this.readDisplaceableRows();
    const listed = patch.hasAllKeys ? listPatchedEntries(db, patch, "updates") : undefined;
    const isUnlisted = (entry: ClassifiedEntry) => isPatch(entry) && listed?.has(entry.seq) === false;
    this.writeUncaptured(() => insertPatchedRows(db, patch));
    this.mergeReplacedRows();
    const displaced = exposed.filter((row) => finder.read(row.key) === undefined || row.entries.every(isUnlisted));
    if (displaced.length > 0) this.writeUncaptured(() => displaced.forEach((row) => this.putBack(row, row.values!)));
    correctEntries(db, this.table, this.encoding, this.log.shape.merge, !hasUncapturedWrites);
  }

  private mergeUpdatedRows(): void {
    const { db, late, log, table, repetition } = this;
    const patched = this.patch.updated.map((column) => indexOfName(table.columns, column));
    if (patched.length === 0) return;
    const omitted = [...table.columns.keys()].filter((one) =>
      !patched.includes(one) && !table.keyIndexes.includes(one)
    );
    for (const loser of readLostUpdates(db, table, this.patch, this.encoding)) {
      if (late.isRequested(log.shape, loser)) continue;
      late.recordLoss(log.shape, { kind: "update/delete", loser, omitted, isOwnWinner: true });
    }
    const rows = this.readPatchedRows("updates").filter(({ key }) => this.finder.read(key) !== undefined);
    const covered: number[] = [];
    for (const entry of rows.flatMap(({ entries }) => entries).filter(isPatch)) {
      const written = listWritten(entry);
      if (!written.some((column) => patched.includes(column))) continue;
      if (written.every((column) => patched.includes(column))) covered.push(entry.seq);
      else log.removeFromPatch(entry.seq, patched);
    }
    log.delete(covered);
    mergeOwnRows(db, late, { shape: log.shape, rows, repetition, patched });
  }

  private mergeReplacedRows(): void {
    const { db, late, log, table, repetition } = this;
    const rows = this.readPatchedRows("deletes");
    removeEntries(table, log, rows.flatMap(({ entries }) => entries));
    mergeOwnRows(db, late, { shape: log.shape, rows, repetition, patched: [...table.columns.keys()] });
  }

  private readPatchedRows(part: "deletes" | "updates"): OwnRow[] {
    const { db, log, table, patch } = this;
    if (this.repetition !== undefined) log.delete(listRepeatedEntries(db, table, patch, part).slice(SAMPLED_ROWS));
    const seqs = listPatchedEntries(db, patch, part);
    return seqs.size === 0 ? [] : this.readRows(({ seq }) => seqs.has(seq));
  }

  /** Returns the written rows outside the patch, because one of its rows may have their UNIQUE values. */
  private readDisplaceableRows(): OwnRow[] {
    if (this.table.uniques.length === 0) return [];
    const replaced = listPatchedEntries(this.db, this.patch, "deletes");
    return this.readRows(({ seq }) => !replaced.has(seq))
      .map((row) => ({ ...row, values: this.finder.read(row.key) })).filter(({ values }) => values !== undefined);
  }

  /** Inserts a row that the patch has displaced. If its UNIQUE values are still taken, it gets its former ones. */
  private putBack({ key, entries, isNew }: OwnRow, values: Values): void {
    const { late, log: { shape } } = this;
    // Updates of other columns do not bring back a row that the origin has replaced.
    if (entries.every(isPatch)) {
      late.fit(shape.table, { op: "delete", where: pick(shape, values, shape.key), values: [] });
      return late.recordLoss(shape, { kind: "update/delete", loser: values });
    }
    const insert = (row: Values) =>
      late.fit(shape.table, { op: "insert", where: [], values: pick(shape, row, [...row.keys()]) });
    if (insert(values)) return;
    const isUnique = (column: number) => shape.merge?.whole.includes(fold(shape.columns[column]!));
    const winner = isNew ? undefined : entries[0]!.before?.map((former, i) => isUnique(i) ? former : values[i]!);
    if (winner !== undefined && insert(winner)) {
      late.recordLoss(shape, { kind: "update/update", winner, loser: values });
    } else late.rejectRow(shape, key, values);
  }

  private readRows(isWanted: (entry: ClassifiedEntry) => boolean): OwnRow[] {
    const { table, log } = this;
    return Array.from(groupEntries(table, log, isWanted).values(), (entries) => describeLoggedRow(table, entries));
  }

  private writeUncaptured(write: () => void): void {
    this.late.effects.write(this.table.name, "uncaptured", write);
  }
}
