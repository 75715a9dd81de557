/**
 * Prepares the decision about a change: maps its values to the local columns, and looks up what this node knows about
 * its row. Nothing here writes to a table.
 */
import { hasCorrectionMark } from "../../sqlite/changelog/stamp_marks.ts";
import type { CarriedColumns } from "../../sqlite/writer/row_writer.ts";
import {
  type Change,
  isIdenticalValue,
  type Key,
  NO_AFFINITY,
  OP_DELETE,
  OP_INSERT,
  type SqlValue,
} from "../../wire/change.ts";
import { composeColumns, KEEP, larger, type PatchedColumns, RAISE, rankType } from "../../wire/patch.ts";
import type { ParkedChange } from "./parked_conflicts.ts";
import type { NewerChanges, PendingRows } from "./pending_rows.ts";
import type { PendingUpdates } from "./pending_updates.ts";
import { type ChangeKind, classifyChange, type RowState } from "./precedence.ts";
import { type RowWrite, toRow } from "./row_writes.ts";
import { type ColumnMapping, extractKey, type LocalTable } from "./table_mapping.ts";
import { isCounted } from "../../wire/counted_rows.ts";

/** Values by index of the local column. */
type Cells = Map<number, SqlValue>;

/** A patch, translated to the local table. */
interface LocalPatch {
  readonly carried: CarriedColumns;
  readonly raised: ReadonlySet<number>;
  /** True if the patch changes a UNIQUE value here. Its origin then lacked the constraint. */
  readonly changesUnique: boolean;
}

/** A change together with everything that is needed to decide on it, write it and record its conflict. */
export interface ExaminedChange {
  /** The change as the conflict log shows it. A patch has the local values in the columns that it does not set. */
  readonly change: ParkedChange;
  readonly kind: ChangeKind;
  readonly state: RowState;
  /** The values that the change sets, with the newer patches applied on top. */
  readonly write: RowWrite;
  /** The same without the newer patches. */
  readonly unpatched: RowWrite;
  /** True if `write` contains values of newer patches. */
  readonly isPatched: boolean;
  /** See `NewerChanges.findUnsetColumns`. */
  readonly unsetColumns: readonly number[] | undefined;
  /** The pending patch that overrides one of the change's values. */
  readonly overridingPatch: number | undefined;
  /** True if other nodes may compute another result, so that this node must publish the row. */
  readonly mustRepublish: boolean;
}

/** The values that a change sets, before newer changes are considered. */
type MappedChange = Pick<ExaminedChange, "change" | "write" | "mustRepublish"> & Pick<RowState, "missing">;

export class RowLookup {
  private readonly patches = new Map<string, LocalPatch>();
  private readonly hasAllColumns: boolean;
  private isEmptied: boolean | undefined;
  /** The corrections in `batch`, by canonical key. */
  private corrections: Map<string, Change[]> | undefined;

  /**
   * @param pending undefined if the table has no pending entries
   * @param batch the changes that are being applied, if they come from one message of another node
   */
  constructor(
    private readonly local: LocalTable,
    private readonly mapping: ColumnMapping,
    private readonly updates: PendingUpdates,
    private readonly pending: PendingRows | undefined,
    private readonly laterParked: NewerChanges | undefined,
    private readonly batch: readonly Change[],
  ) {
    this.hasAllColumns = mapping.carried.columns.length === local.table.columns.length;
  }

  /**
   * Returns true if a change can be written as it is, without reading its row: nothing newer concerns the row. This is
   * the case for almost all changes.
   */
  isUncontested(change: ParkedChange, key: Key): boolean {
    if (change.isWithdrawn || change.rival !== undefined) return false;
    if (change.patch !== undefined && this.needsRow(this.mapPatch(change.patch))) return false;
    const { pending, laterParked, local: { table, writer } } = this;
    if (pending === undefined && laterParked === undefined) return true;
    if (pending !== undefined && pending.classify(key) !== "none") return false;
    if ((laterParked?.findUnsetColumns(key) ?? laterParked?.findPatchedColumns(key)) !== undefined) return false;
    if (change.op === OP_DELETE || table.uniques.length === 0) return true;
    if (change.patch !== undefined && pending !== undefined && writer.read(key) === undefined) return false;
    // The UNIQUE values of a partial row depend on the stored row.
    if (!this.hasAllColumns) return change.patch !== undefined;
    const row = writer.mergeRow(undefined, this.mapping.carried, change.values);
    return change.patch === undefined ? this.findUniqueHolder(row) === "none" : !pending?.hasUniqueValueOf(row);
  }

  /** Looks up a change's row. All earlier changes must have been written. */
  examine(received: ParkedChange, key: Key): ExaminedChange {
    const { pending, laterParked } = this;
    const patch = received.patch === undefined ? undefined : this.mapPatch(received.patch);
    const kind = classifyChange(received, patch?.carried.columns.length !== 0);
    const unsetColumns = pending?.findUnsetColumns(key) ?? laterParked?.findUnsetColumns(key);
    const { change, write: own, missing, mustRepublish } = patch === undefined || received.isWithdrawn
      ? this.mapWholeRow(received, key)
      : this.mapPatchedRow(received, key, patch, unsetColumns !== undefined);
    const isMissing = missing !== "no";
    const setsValues = kind !== "delete" && !received.isWithdrawn;
    const patched = setsValues && !isMissing
      ? composeColumns(laterParked?.findPatchedColumns(key), pending?.findPatchedColumns(key))
      : undefined;
    const { write, overridden } = patched === undefined ? { write: own } : this.applyPatches(own, patched);
    for (const column of overridden?.size ? this.listCorrectedColumns(received, key) : []) overridden!.delete(column);
    const overridingPatch = overridden && pending?.findOverridingPatch(change, key, overridden);
    const mayBeDisplaced = setsValues && unsetColumns === undefined && this.local.table.uniques.length > 0 &&
      (!isMissing || this.hasAllColumns);
    const state: RowState = {
      pending: pending?.classify(key) ?? "none",
      isOverridden: overridingPatch !== undefined,
      mayBeOtherRecord: change.op === OP_INSERT && pending?.mayBeOtherRecord(key) === true,
      missing,
      uniqueHolder: mayBeDisplaced ? this.findUniqueHolder(toRow(this.local, write)) : "none",
      isReplacedLater: laterParked?.findUnsetColumns(key) !== undefined,
      parkedRival: change.rival === undefined ? "none" : change.rival.isLocalLoser ? "lost" : "won",
    };
    const isPatched = patched !== undefined;
    return { change, kind, state, write, unpatched: own, isPatched, unsetColumns, overridingPatch, mustRepublish };
  }

  /**
   * Returns a change's values in the columns that pending entries change too. A whole row shows which column it changes
   * only if the table has one besides its key.
   */
  findContestedCells({ op, patch, values, isWithdrawn }: Change, key: Key): [column: number, value: SqlValue][] {
    const { local: { table, log }, pending } = this;
    const hasOneColumn = table.columns.length === table.key.length + 1 && !isCounted(table);
    if (op === OP_DELETE || isWithdrawn || (patch === undefined && !hasOneColumn)) return [];
    // Two records that have been assigned the same ID share no value.
    if (op === OP_INSERT && table.assignedKey) return [];
    const patched = pending?.findPatchedColumns(key);
    const { carried } = patch === undefined ? this.mapping : this.mapPatch(patch);
    return [...toCells(carried, values)].filter(([column]) =>
      (hasOneColumn || patched?.has(column)) && !table.keyIndexes.includes(column) && !log.maxColumns.includes(column)
    );
  }

  /** Returns the local columns that a patch sets. */
  mapPatch(actions: string): LocalPatch {
    let patch = this.patches.get(actions);
    if (patch !== undefined) return patch;
    const { columns: all, valueIndexes: allIndexes } = this.mapping.carried;
    const columns = all.filter((_, i) => actions[allIndexes[i]!] !== KEEP);
    const valueIndexes = allIndexes.filter((index) => actions[index] !== KEEP);
    patch = {
      carried: { columns, valueIndexes },
      raised: new Set(columns.filter((_, i) => actions[valueIndexes[i]!] === RAISE)),
      changesUnique: columns.some((column) => this.local.uniqueInputs.has(column)),
    };
    this.patches.set(actions, patch);
    return patch;
  }

  /** A whole row has only outdated values in these columns, so that replacing them loses nothing. */
  private listCorrectedColumns({ patch, seq }: Change, key: Key): number[] {
    if (patch !== undefined) return [];
    const { writer } = this.local;
    this.corrections ??= Map.groupBy(
      this.batch.filter((change) => change.patch !== undefined && hasCorrectionMark(change)),
      (change) => writer.canonicalizeKey(extractKey(change, this.mapping)),
    );
    const later = this.corrections.get(writer.canonicalizeKey(key))?.filter((correction) => correction.seq > seq) ?? [];
    return later.flatMap((correction) => this.mapPatch(correction.patch!).carried.columns);
  }

  private needsRow(patch: LocalPatch): boolean {
    return patch.raised.size > 0 || this.local.hasTriggers || this.mayExistElsewhere(patch);
  }

  /**
   * Returns true if other nodes may have a row that is missing here: only this node's UNIQUE constraint may have
   * displaced it, or this node's table was recreated empty.
   */
  private mayExistElsewhere(patch: LocalPatch): boolean {
    return patch.changesUnique || (this.isEmptied ??= this.updates.isEmptied(this.local.table));
  }

  private mapWholeRow(change: Change, key: Key): MappedChange {
    const write = { op: change.op, key, carried: this.mapping.carried, values: change.values };
    return { change, write, missing: "no", mustRepublish: false };
  }

  /** @param isReplaced true if a newer change replaces or deletes the row */
  private mapPatchedRow(change: Change, key: Key, patch: LocalPatch, isReplaced: boolean): MappedChange {
    const { local: { writer, table }, mapping: { carried } } = this;
    const row = writer.read(key);
    if (row === undefined) {
      const whole = this.mapWholeRow(change, key);
      const isNeeded = !isReplaced && this.updates.publishes && this.mayExistElsewhere(patch);
      const mayBeDisplaced = !isReplaced && table.uniques.length > 0 && this.pending?.hasEntries();
      if (!isNeeded) return { ...whole, missing: mayBeDisplaced ? "maybe displaced" : "everywhere" };
      // A row that may exist elsewhere is created and published, so that all nodes agree.
      return change.omitted === undefined ? { ...whole, mustRepublish: true } : { ...whole, missing: "only here" };
    }
    const cells = toCells(patch.carried, change.values);
    let mustRepublish = false;
    for (const column of patch.raised) {
      const stored = row[column]!;
      const value = cells.get(column)!;
      cells.set(column, larger(stored, value));
      // A node on which the column has another type may order the two values differently.
      const isConverted = table.affinities[column] !== NO_AFFINITY && rankType(stored) !== rankType(value);
      mustRepublish ||= isConverted && stored !== null;
    }
    for (const column of table.keyIndexes) cells.set(column, row[column]!);
    const values = [...change.values];
    carried.columns.forEach((column, i) => {
      values[carried.valueIndexes[i]!] = cells.has(column) ? cells.get(column)! : row[column]!;
    });
    const { omitted: _, ...complete } = change;
    return { change: { ...complete, values }, write: fromCells(change.op, key, cells), missing: "no", mustRepublish };
  }

  /** Applies newer patches on top of a write. Also returns the values that they override. */
  private applyPatches(write: RowWrite, patched: PatchedColumns): { write: RowWrite; overridden?: Cells } {
    const cells = toCells(write.carried, write.values);
    const overridden: Cells = new Map();
    for (const [column, { value, isRaised }] of patched) {
      const incoming = cells.get(column);
      if (incoming !== undefined && !isRaised && !isIdenticalValue(incoming, value)) overridden.set(column, incoming);
      const base = isRaised && incoming === undefined ? this.local.writer.read(write.key)?.[column] : incoming;
      cells.set(column, isRaised ? larger(base ?? null, value) : value);
    }
    return { write: fromCells(write.op, write.key, cells), overridden };
  }

  private findUniqueHolder(row: readonly (SqlValue | undefined)[]): RowState["uniqueHolder"] {
    if (this.pending?.hasUniqueValueOf(row)) return "pending";
    return this.laterParked?.hasUniqueValueOf(row) ? "parked" : "none";
  }
}

function toCells({ columns, valueIndexes }: CarriedColumns, values: readonly SqlValue[]): Cells {
  return new Map(columns.map((column, i) => [column, values[valueIndexes[i]!]!]));
}

function fromCells(op: Change["op"], key: Key, cells: Cells): RowWrite {
  const columns = [...cells.keys()];
  return { op, key, carried: { columns, valueIndexes: [...columns.keys()] }, values: [...cells.values()] };
}
