/**
 * Reconciles this node's pending updates with the changes that precede them in the stream, for one apply transaction.
 * Only an update's origin can do this, because only it sees which changes were concurrent with the update.
 */
import type { Database } from "../../core/database_interface.ts";
import type { Table } from "../../sqlite/catalog/introspect.ts";
import { evaluateDefaults, RowFinder } from "../../sqlite/catalog/table_reader.ts";
import type { ChangeLog } from "../../sqlite/changelog/change_log.ts";
import { EntryWriter } from "../../sqlite/changelog/entry_writer.ts";
import { recaptureRows } from "../../sqlite/changelog/recapture_rows.ts";
import { markEntries } from "../../sqlite/changelog/stamp_marks.ts";
import { OP_BEFORE_IMAGE, OP_MERGED_UPDATE, OP_WITHDRAWN_PATCH } from "../../sqlite/changelog/update_classifier.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import type { InstalledState } from "../../sqlite/install/installed_state.ts";
import { readGaps } from "../../sqlite/metadata/capture_gaps.ts";
import { RestoreBarrierStore } from "../../sqlite/metadata/restore_barriers.ts";
import {
  type Change,
  copyValue,
  isIdenticalValue,
  type Key,
  OP_DELETE,
  OP_INSERT,
  OP_UPDATE,
  replacesRow,
  type SqlValue,
  type TableChanges,
} from "../../wire/change.ts";
import { isLarger, KEEP } from "../../wire/patch.ts";
import { serializeKey } from "../../wire/row_key.ts";
import type { LostUpdates } from "./conflict_recorder.ts";
import { type ColumnMapping, extractKey, type LocalTable } from "./table_mapping.ts";

/** A row for which Marmot logs a patch, and the previous values of the patch's columns. */
interface PatchedRow {
  readonly local: LocalTable;
  readonly key: Key;
  readonly before: Map<number, SqlValue>;
  /** True if it repeats other nodes' values. See merged_updates.ts. */
  isMerge?: boolean;
}

export class PendingUpdates {
  /** True if the transaction adds entries, which capture must then scan for. */
  hasNewEntries = false;
  /** True if entries were withdrawn, so that messages must be matched against the change logs again. */
  hasWithdrawn = false;
  /** True if entries have yielded to a leased change. */
  hasYielded = false;
  /** True if the transaction has logged payments of debts. */
  hasPayments = false;
  private readonly correctedLogs = new Set<ChangeLog>();
  private readonly republished = new Map<Table, Map<string, Key>>();
  private readonly newPatches = new Map<string, PatchedRow>();
  private readonly inserted: { readonly table: Table; readonly key: Key }[] = [];
  private emptiedTables: ReadonlySet<string> | undefined;

  /** @param publishes false for a copy that only replays messages and must never have pending entries */
  constructor(private readonly db: Database, private readonly installed: InstalledState, readonly publishes: boolean) {}

  /**
   * Keeps the larger `--max` values of a change that the pending whole row `seq` supersedes. They are published again
   * after that row. Rows from a restore or repair are exempt, because they are meant to override concurrent values.
   */
  raise(local: LocalTable, { carried }: ColumnMapping, { op, values, patch }: Change, key: Key, seq: number): void {
    const { log, writer } = local;
    if (log.maxColumns.length === 0 || op === OP_DELETE || log.readStoredOp(seq) === OP_UPDATE) return;
    const row = writer.read(key);
    for (const column of row === undefined ? [] : log.maxColumns) {
      if (log.sumColumns.includes(column)) continue;
      const index = carried.valueIndexes[carried.columns.indexOf(column)];
      if (index === undefined || patch?.[index] === KEEP || !isLarger(values[index]!, row![column]!)) continue;
      writer.updateExisting({ columns: [column], valueIndexes: [index] }, values, key);
      this.addToPatch(local, key, column, row![column]!);
    }
  }

  /** Logs a patch that changes a column from `previous` to its value at the end of the transaction. */
  addToPatch(local: LocalTable, key: Key, column: number, previous: SqlValue, isMerge = false): void {
    const name = `${local.table.name}\n${serializeKey(key, local.table.collations)}`;
    const patch: PatchedRow = this.newPatches.get(name) ?? { local, key: key.map(copyValue), before: new Map() };
    if (!patch.before.has(column)) patch.before.set(column, previous);
    patch.isMerge ||= isMerge;
    this.newPatches.set(name, patch);
  }

  /**
   * Publishes the added columns that patches include only since they were sent. The patches have kept remote values out
   * of these columns, so other nodes must receive the local ones.
   * @param changes local changes that are being read back, and whose entries still exist
   * @returns true if it has added a patch
   */
  checkAddedColumns(changes: readonly Change[], local: LocalTable, { carried }: ColumnMapping): boolean {
    let hasPatches = false;
    for (const { seq, patch } of changes) {
      const unsent = local.log.columnsAddedAfter(seq).filter((column) => !carried.columns.includes(column));
      if (patch === undefined || unsent.length === 0) continue;
      for (const { before, values } of local.log.readEntries(seq - 1, seq)) {
        if (before === undefined) continue;
        for (const column of unsent.filter((column) => !isIdenticalValue(before[column]!, values[column]!))) {
          this.addToPatch(local, local.writer.extractKey(values), column, before[column]!);
          hasPatches = true;
        }
      }
    }
    return hasPatches;
  }

  /**
   * Logs a patch for each row's values in the columns that a change lacks, unless they are the defaults. A patch cannot
   * set a UNIQUE value, and a whole row would undo concurrent updates, so such columns are left to verification.
   */
  publishOtherColumns(local: LocalTable, { carried }: ColumnMapping, keys: readonly Key[]): void {
    const { table, writer, log: { shape: { merge } } } = local;
    if (!this.publishes || merge === undefined || keys.length === 0) return;
    const columns = [...table.columns.keys()].filter((column) =>
      !carried.columns.includes(column) && !merge.whole.includes(fold(table.columns[column]!))
    );
    if (columns.length === 0) return;
    const defaults = evaluateDefaults(this.db, table, columns, this.installed.schema.encoding);
    for (const key of keys) {
      const row = writer.read(key);
      for (const [i, column] of row === undefined ? [] : columns.entries()) {
        if (!isIdenticalValue(row![column]!, defaults[i]!)) this.addToPatch(local, key, column, defaults[i]!);
      }
    }
  }

  /**
   * Completes the withdrawal of a row's updates after the insert has been applied. Larger `--max` values are kept. If
   * the insert lacks columns, they may still hold withdrawn values, so the row is published again.
   */
  settleReplaced(local: LocalTable, mapping: ColumnMapping, { loser: values, seq }: LostUpdates): void {
    if (values === undefined) return;
    const key = local.writer.extractKey(values);
    if (mapping.carried.columns.length < values.length) this.republish(local.table, key);
    const columns = [...values.keys()];
    const change: Change = { op: OP_UPDATE, seq, stamp: 0n, values };
    const carried = { columns, valueIndexes: columns };
    this.raise(local, { ...mapping, carried }, change, key, seq);
  }

  /**
   * Publishes a row again if its update was withdrawn too late: on other nodes, it brings a deleted row back or changes
   * an inserted one. The reverse can happen after the database was rolled back.
   * @param seqs the entries that a message acknowledges
   * @param sentWithdrawn the entries that the message contains as withdrawn
   */
  checkAcknowledged(log: ChangeLog, seqs: readonly number[], sentWithdrawn: readonly number[]): void {
    const table = this.installed.captured.get(fold(log.shape.table));
    const withdrawn = log.shape.merge !== undefined || this.installed.usesLease ? log.listWithdrawn(seqs) : [];
    if (table === undefined || withdrawn.length + sentWithdrawn.length === 0) return;
    const differing = new Set(withdrawn).symmetricDifference(new Set(sentWithdrawn)).intersection(new Set(seqs));
    for (const seq of differing) {
      for (const { op, values } of log.readEntries(seq - 1, seq)) {
        const key = table.keyIndexes.map((column) => values[column]!);
        // A patch has no effect on a row that is still deleted.
        const hasNoEffect = op === OP_WITHDRAWN_PATCH && log.sumColumns.length > 0 &&
          new RowFinder(this.db, table, this.installed.schema.encoding).read(key) === undefined;
        if (!hasNoEffect) this.republish(table, key);
      }
    }
  }

  /**
   * Publishes the rows again that this node's parked whole-row updates wrote before a column was added. On other nodes,
   * such a row may have been displaced under its earlier UNIQUE value and lost that column.
   */
  checkReapplied(changes: readonly Change[], { table, log }: LocalTable, mapping: ColumnMapping): void {
    const lacksColumns = mapping.carried.columns.length < table.columns.length;
    if (!this.publishes || !lacksColumns || table.uniques.length === 0 || log.shape.merge === undefined) return;
    for (const change of changes) {
      if (change.op === OP_UPDATE && replacesRow(change)) this.republish(table, extractKey(change, mapping));
    }
  }

  /**
   * Publishes a whole row, because another node could not apply one of this node's patches without its omitted values.
   * The argument is the patched row from that node's conflict record. Returns false if the row does not exist here.
   */
  resendRow({ table: name, columns, changes: [row] }: TableChanges): boolean {
    const { captured, names, schema } = this.installed;
    const table = captured.get(fold(names.resolveTable(name)?.name ?? name));
    const key = table?.key.flatMap((column) => row!.values.filter((_, i) => fold(columns[i]!) === fold(column)));
    if (!this.publishes || table === undefined || key?.length !== table.key.length) return false;
    if (new RowFinder(this.db, table, schema.encoding).read(key) === undefined) return false;
    this.republish(table, key);
    return true;
  }

  /** Publishes the state that a row has at the end of the transaction, after its entries or others have yielded. */
  correct({ table, log }: LocalTable, key: Key): void {
    this.correctedLogs.add(log);
    this.republish(table, key);
  }

  republish(table: Table, key: Key): void {
    const keys = this.republished.get(table) ?? new Map<string, Key>();
    this.republished.set(table, keys.set(serializeKey(key, table.collations), key.map(copyValue)));
  }

  publishInsert(table: Table, key: Key): void {
    this.inserted.push({ table, key });
  }

  isCorrected({ table, log }: LocalTable, key: Key): boolean {
    return this.correctedLogs.has(log) &&
      this.republished.get(table)?.has(serializeKey(key, table.collations)) === true;
  }

  /** Returns true if the table was recreated empty, so that updating its rows on another node must bring them back. */
  isEmptied({ name }: Table): boolean {
    this.emptiedTables ??= new Set(readGaps(this.db).filter(({ isEmptied }) => isEmptied).map(({ table }) => table));
    return this.emptiedTables.has(fold(name));
  }

  /**
   * Writes the new entries. This happens last, so that no index of pending entries sees them before the commit.
   * @param acknowledged the logs whose entries the transaction has acknowledged
   */
  finish(acknowledged: Iterable<ChangeLog>): void {
    this.hasNewEntries = this.newPatches.size + this.republished.size + this.inserted.length > 0;
    if (!this.hasNewEntries) return;
    const corrected = new Set([
      ...acknowledged,
      ...this.correctedLogs,
      ...this.newPatches.values().map(({ local }) => local.log),
    ]);
    const heads = [...corrected].map((log) => [log, log.highest()] as const);
    this.writeEntries();
    for (const [log, head] of this.installed.usesLease ? heads : []) log.markCorrections(head);
    // If every entry predates a cluster restore, their corrections must not override the restored rows either.
    const restores = new RestoreBarrierStore(this.db);
    for (const [log, head] of heads) restores.extendOlderEntries(log.shape.table, head, log.highest());
  }

  /** The tables for which `finish` writes entries. */
  get loggedTables(): Set<Table> {
    const patched = this.newPatches.values().map(({ local }) => local.table);
    return new Set([...patched, ...this.republished.keys(), ...this.inserted.map(({ table }) => table)]);
  }

  private writeEntries(): void {
    const { encoding } = this.installed.schema;
    for (const { local: { writer, table, log }, key, before, isMerge } of this.newPatches.values()) {
      const values = writer.read(key);
      if (values === undefined) continue;
      const entries = new EntryWriter(this.db, table, encoding);
      entries.add({ op: OP_BEFORE_IMAGE, values: values.map((value, i) => before.has(i) ? before.get(i)! : value) });
      entries.add({ op: OP_MERGED_UPDATE, values });
      if (isMerge) markEntries(this.db, table.name, log.highest() - 1, "merge");
    }
    for (const { table, key } of this.inserted) recaptureRows(this.db, table, [key], encoding, OP_INSERT);
    for (const [table, keys] of this.republished) {
      const isMerged = this.installed.names.tables.get(fold(table.name))?.shape?.merge !== undefined;
      recaptureRows(this.db, table, [...keys.values()], encoding, isMerged ? OP_MERGED_UPDATE : OP_UPDATE);
    }
  }
}
