/**
 * Indexes a table's parked changes by row and UNIQUE value, so that later changes can take precedence over the change
 * being applied. This serves two purposes. A row that the table rejects may have been corrected by a later change, and
 * this node's own parked changes are already in the table and must not be overwritten.
 */
import { type CarriedColumns, isUniqueViolation } from "../../sqlite/writer/row_writer.ts";
import type { ParkedBatch, ParkedChangeStore } from "../../sqlite/metadata/parked_changes.ts";
import { type Change, copyValue, OP_DELETE, type SqlValue } from "../../wire/change.ts";
import { serializeKey } from "../../wire/row_key.ts";
import type { NewerChanges } from "./pending_rows.ts";
import { type ApplyTarget, extractKey, type LocalTable, type TableMapping } from "./table_mapping.ts";
import { composeColumns, composePatches, KEEP, larger, type PatchedColumns, RAISE } from "../../wire/patch.ts";

/** The number of changes indexed per step. A step takes 60 ms if each change arrived in its own message. */
export const CHANGES_PER_STEP = 1_000;

/** A change's position among a table's parked changes. */
export interface ParkedPosition {
  readonly batch: bigint;
  readonly index: number;
}

/** Returns true if `position` exists and is at or after `start`. */
export function isAtOrAfter(position: ParkedPosition | undefined, start: ParkedPosition): boolean {
  if (position === undefined) return false;
  return position.batch === start.batch ? position.index >= start.index : position.batch > start.batch;
}

/** The parked changes that follow the changes being applied. */
export interface LaterParkedChanges extends NewerChanges {
  /**
   * Applies a row's last parked change ahead of its position, so that the row may free a UNIQUE value for another row.
   * @returns the new row if it conflicts with other rows. It has been deleted, and the caller must write it once they
   * have moved.
   */
  applyEarly(key: readonly SqlValue[]): DeferredRow | undefined;
}

/** A row that is written only after the rows that hold its UNIQUE values have moved. */
export interface DeferredRow {
  /** The values in table column order. */
  readonly row: readonly (SqlValue | undefined)[];
  /** For each UNIQUE constraint, true if the row may displace others through it. */
  readonly byConstraint: readonly boolean[];
}

/** A row that parked changes affect, as of the last of them. */
export interface ParkedRow {
  readonly key: readonly SqlValue[];
  readonly isDeleted: boolean;
}

/** The last parked change to a row. */
interface LastChange extends ParkedRow {
  /** Undefined for a row that has only patches, which supersede no change. */
  readonly position: ParkedPosition | undefined;
  /** The indexes of the columns that the change does not set. */
  readonly unsetColumns: readonly number[];
}

/** The effect on a column of the patches that follow a row's last whole change. */
interface ParkedColumn {
  readonly value: SqlValue;
  /** The position of the last patch. */
  readonly position: ParkedPosition;
  /** The position of the last patch that assigns the column, or undefined if all of them raise it. */
  readonly assignedAt: ParkedPosition | undefined;
}

export class ParkedLookahead {
  private readonly patches = new Map<string, Map<number, ParkedColumn>>();
  private readonly rows = new Map<string, LastChange>();
  /** Maps a canonical UNIQUE value to the position of the last change that writes it. */
  private readonly uniques = new Map<string, ParkedPosition>();
  private lastIndexedId = 0n;
  private local: LocalTable | undefined;
  /** The batch that `applyEarly` last read. Rows that exchange UNIQUE values are usually in the same batch. */
  private cachedBatch: ParkedBatch | undefined;

  /**
   * Creates an empty index, which `step` fills.
   * @param origin restricts the index to one node's changes. Without it, the index covers all changes up to the first
   * batch that does not match the local schema.
   */
  constructor(
    private readonly store: ParkedChangeStore,
    private readonly name: string,
    private readonly mapping: TableMapping,
    private readonly origin?: string,
  ) {}

  /**
   * Indexes some of the newly parked batches. Must be called outside a transaction, so that the index never contains
   * changes that are rolled back.
   * @returns true if there is nothing more that can be indexed
   */
  step(): boolean {
    let remaining = CHANGES_PER_STEP;
    const newest = this.store.getNewestId(this.name);
    if (newest <= this.lastIndexedId) return true;
    for (const batch of this.store.iterateAfter(this.lastIndexedId, this.name, this.origin)) {
      if (remaining <= 0) return false;
      const count = this.indexBatch(batch);
      if (count === undefined && this.origin === undefined) return true;
      this.lastIndexedId = batch.id;
      remaining -= count ?? 1;
    }
    // Skip past other origins' batches, so that they are not scanned again.
    this.lastIndexedId = newest;
    return true;
  }

  /** True if the index has reached the newest parked batch. */
  get isComplete(): boolean {
    return this.lastIndexedId >= this.store.getNewestId(this.name);
  }

  /** The rows that the indexed changes affect, by canonical key. This is a live view. */
  get affectedRows(): ReadonlyMap<string, ParkedRow> {
    return this.rows;
  }

  /** Returns the indexed changes at or after a position, or undefined if none have been indexed. */
  changesFrom(position: ParkedPosition): LaterParkedChanges | undefined {
    const { local } = this;
    if (local === undefined) return undefined;
    const findLast = (key: readonly SqlValue[]) => {
      const last = this.rows.get(serializeKey(key, local.table.collations));
      if (last === undefined || !isAtOrAfter(last.position, position)) return undefined;
      // After a database rollback, the row of a local change may be missing. If that change leaves columns unset, it
      // must not supersede the earlier changes, whose values for those columns would have no row to go into.
      const isRowMissing = this.origin !== undefined && last.unsetColumns.length > 0 &&
        local.writer.read(key) === undefined;
      return isRowMissing ? undefined : last;
    };
    const patchedColumns = (key: readonly SqlValue[]): PatchedColumns | undefined => {
      if (this.patches.size === 0) return undefined;
      const columns = [...this.patches.get(serializeKey(key, local.table.collations)) ?? []]
        .filter(([, parked]) => isAtOrAfter(parked.position, position))
        .map(([column, { value, assignedAt }]) =>
          [column, { value, isRaised: !isAtOrAfter(assignedAt, position) }] as const
        );
      return columns.length === 0 ? undefined : new Map(columns);
    };
    return {
      findUnsetColumns: (key) => findLast(key)?.unsetColumns,
      findPatchedColumns: patchedColumns,
      hasUniqueValueOf: (row) =>
        local.pending.encodeUniqueValues(row).some((name) => isAtOrAfter(this.uniques.get(name), position)),
      applyEarly: (key) => {
        const [last, patched] = [findLast(key), patchedColumns(key)];
        return (last ?? patched) && this.applyEarly(key, last, patched, local);
      },
    };
  }

  /** Indexes a batch. Returns its number of changes, or undefined if it does not match the local schema. */
  private indexBatch(batch: ParkedBatch): number | undefined {
    let count = 0;
    for (const { changes, ...shape } of batch.tables) {
      const target = this.mapping.resolve(shape, batch.originSchemaKnown);
      if (target.kind !== "write") return undefined;
      const { table, writer } = this.local = target.local;
      const { carried, displaces } = target.mapping;
      const missing = table.columns.map((_, column) => column).filter((column) => !carried.columns.includes(column));
      for (const [index, change] of changes.entries()) {
        const { op, values } = change;
        const position = { batch: batch.id, index };
        const key = extractKey(change, target.mapping).map(copyValue);
        const name = serializeKey(key, table.collations);
        if (change.isWithdrawn) continue;
        if (change.patch !== undefined) {
          if (!this.rows.has(name)) {
            this.rows.set(name, { key, isDeleted: false, position: undefined, unsetColumns: [] });
          }
          this.indexPatch(name, change, carried, position);
          continue;
        }
        this.patches.delete(name);
        this.rows.set(name, {
          key,
          isDeleted: op === OP_DELETE,
          position,
          unsetColumns: op === OP_DELETE ? [] : missing,
        });
        // UNIQUE values are not computed for a partial row, which may lack a value for a NOT NULL column.
        if (missing.length > 0 || op === OP_DELETE || table.uniques.length === 0) continue;
        // Index only constraints that the origin had. Under any other, the row displaces nothing.
        const names = target.local.pending.encodeUniqueValues(writer.mergeRow(undefined, carried, values), displaces);
        for (const name of names) this.uniques.set(name, position);
      }
      count += changes.length;
    }
    return count;
  }

  private indexPatch(row: string, { patch, values }: Change, carried: CarriedColumns, position: ParkedPosition): void {
    const columns = this.patches.get(row) ?? new Map<number, ParkedColumn>();
    this.patches.set(row, columns);
    for (const [i, index] of carried.valueIndexes.entries()) {
      if (patch![index] === KEEP) continue;
      const [older, isRaised] = [columns.get(carried.columns[i]!), patch![index] === RAISE];
      const newer = { value: copyValue(values[index]!), isRaised };
      const { value } = composePatches(older && { value: older.value, isRaised: false }, newer);
      columns.set(carried.columns[i]!, { value, position, assignedAt: isRaised ? older?.assignedAt : position });
    }
  }

  /** See `LaterParkedChanges.applyEarly`. */
  private applyEarly(
    key: readonly SqlValue[],
    last: LastChange | undefined,
    patched: PatchedColumns | undefined,
    { writer, table }: LocalTable,
  ): DeferredRow | undefined {
    let row: (SqlValue | undefined)[] | undefined = writer.read(key);
    // A patch changes a UNIQUE value only if its origin lacks the constraint, so it displaces nothing.
    let byConstraint: readonly boolean[] = table.uniques.map(() => false);
    if (last?.position !== undefined) {
      const { change: { op, values }, target } = this.readChange(last.position);
      if (target.kind !== "write" || op === OP_DELETE) {
        writer.remove(key);
        return undefined;
      }
      row = writer.mergeRow(row as SqlValue[] | undefined, target.mapping.carried, values);
      byConstraint = target.mapping.displaces;
    }
    if (row === undefined) return undefined;
    for (const [column, { value, isRaised }] of patched ?? []) {
      row[column] = isRaised ? larger(row[column] ?? null, value) : value;
    }
    const columns = row.flatMap((value, column) => value === undefined ? [] : [column]);
    try {
      writer.updateExisting({ columns, valueIndexes: columns }, row as SqlValue[], key);
      return undefined;
    } catch (error) {
      if (!isUniqueViolation(error)) throw error;
    }
    writer.remove(key);
    return { row, byConstraint };
  }

  private readChange({ batch: id, index }: ParkedPosition): { change: Change; target: ApplyTarget } {
    const batch = this.cachedBatch?.id === id ? this.cachedBatch : this.store.read(id, this.name)!;
    this.cachedBatch = batch;
    const [{ changes, ...shape }] = batch.tables as [ParkedBatch["tables"][number]];
    return { change: changes[index]!, target: this.mapping.resolve(shape, batch.originSchemaKnown) };
  }
}

/**
 * Combines this node's own later changes with all later changes that can be indexed, which may end before them. Only
 * tables without UNIQUE constraints have both.
 */
export function combineLater(
  own: LaterParkedChanges | undefined,
  all: LaterParkedChanges | undefined,
): LaterParkedChanges | undefined {
  if (own === undefined || all === undefined) return own ?? all;
  return {
    ...all,
    findUnsetColumns: (key) => own.findUnsetColumns(key) ?? all.findUnsetColumns(key),
    findPatchedColumns: (key) => composeColumns(all.findPatchedColumns(key), own.findPatchedColumns(key)),
  };
}
