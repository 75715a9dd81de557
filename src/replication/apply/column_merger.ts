/**
 * Applies patches, and keeps the columns that newer patches set when other changes are applied. Whole rows and deletes
 * are passed on to row_applier.ts. See docs/internals/merge.md.
 */
import type { CarriedColumns } from "../../sqlite/writer/row_writer.ts";
import { type Change, isIdenticalValue, NO_AFFINITY, OP_DELETE, OP_INSERT, type SqlValue } from "../../wire/change.ts";
import { ASSIGN, KEEP, larger, RAISE, rankType } from "../../wire/patch.ts";
import {
  applyChanges,
  combineNewer,
  type NewerChanges,
  type PatchedColumns,
  rejectRowErrors,
  type SupersededListener,
} from "./row_applier.ts";
import { type ColumnMapping, extractKey, type LocalTable } from "./table_mapping.ts";

type Key = readonly SqlValue[];
/** Values by index of the local column. */
type Cells = Map<number, SqlValue>;

/** Connects the merger to the transaction's pending entries and conflict log. */
export interface MergeContext {
  readonly pending: NewerChanges | undefined;
  readonly laterParked: NewerChanges | undefined;
  readonly onSuperseded: SupersededListener;
  /** Called if a newer patch overrides some of a change's values. `loser` has the row with those values. */
  onOverridden(loser: Change, key: Key, cells: Cells): void;
  /** Returns a function that withdraws the row's pending updates, if a delete or insert overrides them. */
  prepareWithdrawal(change: Change, key: Key): (() => void) | undefined;
  /** Returns true if this node may lack rows that other nodes have, so that patches must create them. */
  lacksRows(): boolean;
  /** Publishes the row as it will be at the end of the transaction. Undefined if this database publishes nothing. */
  readonly republish: ((key: Key) => void) | undefined;
}

/** A patch, translated to the local table. */
interface LocalPatch {
  readonly carried: CarriedColumns;
  readonly raised: ReadonlySet<number>;
  /** True if the patch changes a UNIQUE value here. Its origin then lacked the constraint. */
  readonly changesUnique: boolean;
}

/**
 * Applies changes of any kind in order.
 * @throws RowRejectedError if the table rejects a row
 */
export function mergeChanges(
  changes: readonly Change[],
  local: LocalTable,
  mapping: ColumnMapping,
  context: MergeContext,
): void {
  rejectRowErrors(local, () => new ColumnMerger(local, mapping, context).apply(changes));
}

class ColumnMerger {
  private readonly newer: NewerChanges | undefined;
  private readonly patches = new Map<string, LocalPatch>();
  private lacksRows: boolean | undefined;
  /** Changes that have been examined but not yet written, so that they can share statements. */
  private plain: Change[] = [];
  private run: { readonly patch: LocalPatch; readonly changes: Change[]; readonly keys: Key[] } | undefined;

  constructor(
    private readonly local: LocalTable,
    private readonly mapping: ColumnMapping,
    private readonly context: MergeContext,
  ) {
    this.newer = combineNewer(context.pending, context.laterParked);
  }

  apply(changes: readonly Change[]): void {
    for (const change of changes) {
      if (change.patch !== undefined) this.addPatch(change, this.translate(change.patch));
      else if (change.isWithdrawn) {
        this.flush();
        this.displaceOthers(change);
      } else if (this.newer?.patchedColumns === undefined) this.addPlain(change);
      else if (change.op === OP_DELETE) this.addDelete(change);
      else this.addWholeRow(change);
    }
    this.flush();
  }

  private addPlain(change: Change): void {
    if (this.run !== undefined) this.flush();
    this.plain.push(change);
  }

  private addDelete(change: Change): void {
    this.withdrawUpdates(change, extractKey(change, this.mapping));
    this.addPlain(change);
  }

  private withdrawUpdates(change: Change, key: Key): void {
    const withdraw = this.context.prepareWithdrawal(change, key);
    if (withdraw === undefined) return;
    this.flush();
    withdraw();
  }

  private addWholeRow(change: Change): void {
    const key = extractKey(change, this.mapping);
    if (change.op === OP_INSERT) this.withdrawUpdates(change, key);
    const patched = this.newer?.patchedColumns?.(key);
    if (patched === undefined) return this.addPlain(change);
    this.flush();
    // A later parked patch may change a UNIQUE value, but not before this row has displaced its holder.
    if (this.context.laterParked !== undefined) this.displaceOthers(change);
    const cells = toCells(this.mapping.carried, change.values);
    this.write(change, key, cells, patched);
  }

  private addPatch(change: Change, patch: LocalPatch): void {
    if (change.isWithdrawn) return;
    const key = extractKey(change, this.mapping);
    const patched = this.newer?.patchedColumns?.(key);
    const isPinned = this.newer?.openColumns(key) !== undefined;
    const needsRow = patched !== undefined || isPinned || patch.raised.size > 0 || patch.changesUnique ||
      this.local.hasTriggers || this.isDisplaced(change) || (this.lacksRows ??= this.context.lacksRows());
    if (needsRow || this.run?.patch !== patch) this.flush();
    if (needsRow) return this.applyPatch(change, key, patch, patched, isPinned);
    const run = this.run ??= { patch, changes: [], keys: [] };
    run.changes.push(change);
    run.keys.push(key);
  }

  /** Returns true if a pending whole row has one of the UNIQUE values that the patched row had on its origin. */
  private isDisplaced({ values }: Change): boolean {
    const { local: { table, writer }, mapping: { carried }, context: { pending } } = this;
    if (pending === undefined || table.uniques.length === 0 || carried.columns.length < table.columns.length) {
      return false;
    }
    return pending.hasUniqueValueOf(writer.mergeRow(undefined, carried, values));
  }

  private flush(): void {
    const { plain, run, local, mapping, context: { pending, onSuperseded, laterParked } } = this;
    this.run = undefined;
    if (run !== undefined) local.writer.patchRun(run.patch.carried, run.changes, run.keys);
    if (plain.length === 0) return;
    this.plain = [];
    applyChanges(plain, local, mapping, pending, onSuperseded, laterParked);
  }

  private applyPatch(
    change: Change,
    key: Key,
    patch: LocalPatch,
    patched: PatchedColumns | undefined,
    isPinned: boolean,
  ): void {
    const { local: { writer, table }, mapping: { carried }, context } = this;
    const row = writer.read(key);
    if (row === undefined) {
      if (!isPinned) this.applyToMissingRow(change, key, patch, patched);
      else if (patch.carried.columns.length > 0) context.onSuperseded(change, key);
      return;
    }
    const cells = toCells(patch.carried, change.values);
    for (const column of patch.raised) {
      const [stored, value] = [row[column]!, cells.get(column)!];
      cells.set(column, larger(stored, value));
      // A node on which the column has another type may order the two values differently.
      const isConverted = table.affinities[column] !== NO_AFFINITY && rankType(stored) !== rankType(value);
      if (isConverted && stored !== null) context.republish?.(key);
    }
    for (const column of table.keyIndexes) cells.set(column, row[column]!);
    const values = [...change.values];
    carried.columns.forEach((column, i) => {
      values[carried.valueIndexes[i]!] = cells.has(column) ? cells.get(column)! : row[column]!;
    });
    this.write({ ...change, values }, key, cells, patched);
  }

  /**
   * A patch leaves a missing row missing, unless the row may exist elsewhere: only this node's UNIQUE constraint may
   * have displaced it. The row is then created and published, so that all nodes agree.
   */
  private applyToMissingRow(change: Change, key: Key, patch: LocalPatch, patched: PatchedColumns | undefined): void {
    const { republish, lacksRows } = this.context;
    if (republish === undefined || !(patch.changesUnique || lacksRows())) {
      if (patch.carried.columns.length > 0 && this.isDisplaced(change)) this.context.onSuperseded(change, key);
      return;
    }
    this.write(change, key, toCells(this.mapping.carried, change.values), patched);
    republish(key);
  }

  /** Upserts `cells`, the values that `change` sets, with the newer patches applied on top. */
  private write(change: Change, key: Key, cells: Cells, patched: PatchedColumns | undefined): void {
    const { local, context: { pending, laterParked, onSuperseded, onOverridden } } = this;
    const overridden: Cells = new Map();
    for (const [column, { value, isRaised }] of patched ?? []) {
      const incoming = cells.get(column);
      if (incoming !== undefined && !isRaised && !isIdenticalValue(incoming, value)) overridden.set(column, incoming);
      const base = isRaised && incoming === undefined ? local.writer.read(key)?.[column] : incoming;
      cells.set(column, isRaised ? larger(base ?? null, value) : value);
    }
    const columns = [...cells.keys()];
    const mapping: ColumnMapping = {
      ...this.mapping,
      carried: { columns, valueIndexes: columns.map((_, index) => index) },
      upsertKey: local.table.keyIndexes.map((column) => columns.indexOf(column)),
    };
    let isSuperseded = false;
    const upsert: Change = { op: change.op, seq: change.seq, stamp: change.stamp, values: [...cells.values()] };
    applyChanges([upsert], local, mapping, pending, () => {
      isSuperseded = true;
      onSuperseded(change, key);
    }, laterParked);
    if (!isSuperseded && overridden.size > 0) onOverridden(change, key, overridden);
  }

  /** Deletes the other rows that hold one of the change's UNIQUE values. */
  private displaceOthers(change: Change): void {
    const { local: { writer, table }, mapping, context: { pending } } = this;
    if (table.uniques.length === 0) return;
    const row = writer.mergeRow(writer.read(extractKey(change, mapping)), mapping.carried, change.values);
    writer.displaceOthers(row, {
      newer: pending?.openColumns ?? (() => undefined),
      byConstraint: mapping.displaces,
      onDisplace: pending?.onDisplace,
    });
  }

  private translate(actions: string): LocalPatch {
    let patch = this.patches.get(actions);
    if (patch !== undefined) return patch;
    const { columns: all, valueIndexes: allIndexes } = this.mapping.carried;
    const columns = all.filter((_, i) => actions[allIndexes[i]!] !== KEEP);
    const valueIndexes = allIndexes.filter((index) => actions[index] === ASSIGN || actions[index] === RAISE);
    patch = {
      carried: { columns, valueIndexes },
      raised: new Set(columns.filter((_, i) => actions[valueIndexes[i]!] === RAISE)),
      changesUnique: columns.some((column) => this.local.uniqueInputs.has(column)),
    };
    this.patches.set(actions, patch);
    return patch;
  }
}

function toCells({ columns, valueIndexes }: CarriedColumns, values: readonly SqlValue[]): Cells {
  return new Map(columns.map((column, i) => [column, values[valueIndexes[i]!]!]));
}
