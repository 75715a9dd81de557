/**
 * Applies changes to the rows of one table. Newer changes take precedence for the columns that they set, so the
 * application never sees its own write disappear, and the table equals the accepted messages with this node's pending
 * entries on top (I1). No row is written twice to achieve this.
 */
import { type Change, OP_DELETE, OP_INSERT, type SqlValue } from "../../wire/change.ts";
import { describeWriteError, sqliteProblem } from "../../sqlite/driver/connection.ts";
import {
  type CarriedColumns,
  type DisplacementListener,
  type DisplacementRules,
  isUniqueViolation,
  type OpenColumns,
} from "../../sqlite/writer/row_writer.ts";
import { type ColumnMapping, extractKey, type LocalTable } from "./table_mapping.ts";
import { larger } from "../../wire/patch.ts";

/** Thrown when a table rejects a change. The transaction is rolled back and retried with the table parked. */
export class RowRejectedError extends Error {
  constructor(readonly table: string, readonly reason: string) {
    super(`${table}: ${reason}`);
  }
}

/** The combined effect of patches on a column. If `isRaised`, a larger existing value stays. */
export interface PatchedColumn {
  readonly value: SqlValue;
  readonly isRaised: boolean;
}

/** The effect of a row's patches, by column index. */
export type PatchedColumns = ReadonlyMap<number, PatchedColumn>;

/** Returns the effect of two consecutive patches on one column. */
export function composePatches(older: PatchedColumn | undefined, newer: PatchedColumn): PatchedColumn {
  if (older === undefined || !newer.isRaised) return newer;
  return { value: larger(older.value, newer.value), isRaised: older.isRaised };
}

/** Newer changes that take precedence over the changes being applied: pending entries or later parked changes. */
export interface NewerChanges {
  /**
   * Returns the columns that the newest change to a row does not set, or undefined if no newer change replaces or
   * deletes the row.
   */
  readonly openColumns: OpenColumns;
  /** Returns what the patches after that change set. Undefined if there are no newer updates of merged tables. */
  readonly patchedColumns?: ((key: readonly SqlValue[]) => PatchedColumns | undefined) | undefined;
  /** Patches do not protect their row from displacement, so they are lost with it. Only for pending entries. */
  readonly onDisplace?: DisplacementListener | undefined;
  /** Returns true if a newer upsert has one of the UNIQUE values of `row`, which is in table column order. */
  hasUniqueValueOf(row: readonly (SqlValue | undefined)[]): boolean;
  /**
   * Applies a row's last parked change ahead of its position, so that the row may free a UNIQUE value for another row.
   * Only parked changes support this.
   * @returns the new row if it conflicts with other rows. It has been deleted, and the caller must write it once they
   * have moved.
   */
  applyEarly?(key: readonly SqlValue[]): DeferredRow | undefined;
}

/** A row that is written only after the rows that hold its UNIQUE values have moved. */
export interface DeferredRow {
  /** The values in table column order. */
  readonly row: readonly (SqlValue | undefined)[];
  /** For each UNIQUE constraint, true if the row may displace others through it. */
  readonly byConstraint: readonly boolean[];
}

/** Combines two sets of newer changes, consulting `first` before `second`. A combination has no `applyEarly`. */
export function combineNewer(
  first: NewerChanges | undefined,
  second: NewerChanges | undefined,
): NewerChanges | undefined {
  if (first === undefined || second === undefined) return first ?? second;
  return {
    openColumns: (key) => first.openColumns(key) ?? second.openColumns(key),
    patchedColumns: (first.patchedColumns ?? second.patchedColumns) && ((key) => {
      const [newer, older] = [first.patchedColumns?.(key), second.patchedColumns?.(key)];
      if (newer === undefined || older === undefined) return newer ?? older;
      const composed = [...newer].map(([column, patch]) => [column, composePatches(older.get(column), patch)] as const);
      return new Map([...older, ...composed]);
    }),
    hasUniqueValueOf: (row) => first.hasUniqueValueOf(row) || second.hasUniqueValueOf(row),
  };
}

/** Called for each change that a newer change supersedes. */
export type SupersededListener = (change: Change, key: readonly SqlValue[]) => void;

/**
 * Applies whole rows and deletes in order, giving precedence to `pending` and `laterParked`.
 * @param laterParked the parked changes that follow `changes`
 * @throws RowRejectedError if the table rejects a row
 */
export function applyChanges(
  changes: readonly Change[],
  local: LocalTable,
  mapping: ColumnMapping,
  pending: NewerChanges | undefined,
  onSuperseded: SupersededListener,
  laterParked?: NewerChanges,
): void {
  rejectRowErrors(local, () => {
    const applier = new RowApplier(local, mapping, pending, onSuperseded, laterParked);
    local.writer.withKeys(() => changes.map((change) => extractKey(change, mapping)), () => applier.applyRows(changes));
  });
}

/** Runs `write`, and turns an error that a row causes into a RowRejectedError. */
export function rejectRowErrors(local: LocalTable, write: () => void): void {
  try {
    write();
  } catch (error) {
    if (!isRowError(error)) throw error;
    throw new RowRejectedError(local.table.name, describeWriteError(error as Error));
  }
}

class RowApplier {
  private readonly newer: NewerChanges | undefined;
  private readonly openColumns: OpenColumns;
  private readonly displacing: DisplacementRules;

  constructor(
    private readonly local: LocalTable,
    private readonly mapping: ColumnMapping,
    private readonly pending: NewerChanges | undefined,
    private readonly onSuperseded: SupersededListener,
    private readonly laterParked: NewerChanges | undefined,
  ) {
    this.newer = combineNewer(pending, laterParked);
    this.openColumns = this.newer?.openColumns ?? (() => undefined);
    this.displacing = {
      newer: pending?.openColumns ?? (() => undefined),
      byConstraint: mapping.displaces,
      onDisplace: pending?.onDisplace,
    };
  }

  /** Writes each run of upserts or deletes with one statement where possible, and all other changes one at a time. */
  applyRows(changes: readonly Change[]): void {
    const { writer, hasTriggers } = this.local;
    let applySinglyUntil = !hasTriggers && writer.supportsRuns ? 0 : changes.length;
    for (let offset = 0; offset < changes.length;) {
      const length = offset < applySinglyUntil ? 0 : writer.getRunLength(this.mapping.carried, changes, offset);
      if (length < 2) this.applyRow(changes[offset++]!);
      else if (this.applyRun(changes.slice(offset, offset + length))) offset += length;
      else applySinglyUntil = offset + length;
    }
  }

  /** Writes a run. Returns false, with nothing changed, if any of its changes needs individual handling. */
  private applyRun(run: readonly Change[]): boolean {
    const { writer, table } = this.local;
    const keys = run.map((change) => this.extractKey(change));
    if (table.nullableKey && keys.some((key) => key.includes(null))) return false;
    if (run.some((change, index) => this.isSuperseded(change, keys[index]!))) return false;
    try {
      if (run[0]!.op === OP_DELETE) writer.removeRun(keys);
      else writer.insertRun(this.mapping.carried, run, keys);
    } catch (error) {
      if (!isUniqueViolation(error)) throw error;
      return false;
    }
    return true;
  }

  private applyRow(change: Change): void {
    const key = this.extractKey(change);
    if (this.isSuperseded(change, key)) {
      this.onSuperseded(change, key);
      this.applySupersededRow(change, key);
    } else if (change.op === OP_DELETE) this.remove(key);
    else this.write(change, key);
  }

  /** Returns true if a newer change affects the same row or has one of the upsert's UNIQUE values. */
  private isSuperseded(change: Change, key: readonly SqlValue[]): boolean {
    if (this.newer === undefined) return false;
    if (this.openColumns(key) !== undefined) return true;
    return change.op !== OP_DELETE && this.local.table.uniques.length > 0 &&
      this.newer.hasUniqueValueOf(this.computeRow(change, key));
  }

  /**
   * Applies the effects that a superseded change still has on the nodes that apply it in stream order:
   * - An upsert displaces other rows, and sets the columns that the newer change does not set.
   * - A delete resets those columns to their defaults.
   * - If only a UNIQUE value is contested, the newer change displaces the upserted row, so that row is deleted.
   */
  private applySupersededRow(change: Change, key: readonly SqlValue[]): void {
    const { writer, table } = this.local;
    const unsetColumns = this.openColumns(key);
    if (change.op === OP_DELETE) {
      if (unsetColumns!.length > 0) writer.resetColumns(key, unsetColumns!);
      return;
    }
    if (table.uniques.length > 0) writer.displaceOthers(this.computeRow(change, key), this.displacing);
    if (unsetColumns === undefined) writer.remove(key);
    else if (unsetColumns.length > 0 && writer.read(key) !== undefined) {
      const carried = restrictColumns(this.mapping.carried, unsetColumns);
      if (carried.columns.length > 0) writer.upsert(carried, change.values, key, this.displacing);
    }
  }

  private remove(key: readonly SqlValue[]): void {
    const { writer, hasTriggers } = this.local;
    const before = hasTriggers ? writer.read(key) : undefined;
    if (!writer.remove(key) && before !== undefined) {
      throw new Error("an application trigger prevents the row from being deleted");
    }
  }

  private write(change: Change, key: readonly SqlValue[]): void {
    const { writer, table, hasTriggers } = this.local;
    const { carried } = this.mapping;
    // Read the row first: a trigger may cancel the write and must not fire for an unchanged row, and a key that
    // contains NULL never causes an ON CONFLICT.
    if (hasTriggers || (table.nullableKey && key.includes(null))) {
      this.upsert(change, key);
      return;
    }
    try {
      if (change.op === OP_INSERT || !writer.updateExisting(carried, change.values, key)) {
        writer.insertOrUpdate(carried, change.values, key);
      }
    } catch (error) {
      if (!isUniqueViolation(error)) throw error;
      this.upsert(change, key);
    }
  }

  /**
   * Writes a row, resolving UNIQUE conflicts. With later parked changes, the rows that hold its UNIQUE values are first
   * advanced to their final state, which may free the values or delete the rows. If rows exchange values, all of the
   * conflicting rows are removed before any is written.
   */
  private upsert(change: Change, key: readonly SqlValue[]): void {
    const { writer, table } = this.local;
    const applyEarly = this.laterParked?.applyEarly;
    if (applyEarly === undefined || table.uniques.length === 0) {
      writer.upsert(this.mapping.carried, change.values, key, this.displacing);
      return;
    }
    const ownKey = writer.canonicalizeKey(key);
    const first: DeferredRow = { row: this.computeRow(change, key), byConstraint: this.mapping.displaces };
    const deferred = [first];
    for (const entry of deferred) {
      for (const holder of writer.findConflictingKeys(entry.row)) {
        if (writer.canonicalizeKey(holder) !== ownKey) {
          const next = this.pending?.openColumns(holder) === undefined ? applyEarly(holder) : undefined;
          if (next !== undefined) deferred.push(next);
        } else if (entry !== first) writer.remove(key);
      }
    }
    for (const { row, byConstraint } of deferred) {
      const columns = row.map((_, column) => column).filter((column) => row[column] !== undefined);
      const values = row.map((value) => value ?? null);
      writer.upsert({ columns, valueIndexes: columns }, values, writer.extractKey(row), {
        ...this.displacing,
        byConstraint,
      });
    }
  }

  private extractKey(change: Change): SqlValue[] {
    return extractKey(change, this.mapping);
  }

  /** Returns the row that an upsert produces. Columns that the change lacks keep their current values. */
  private computeRow({ values }: Change, key: readonly SqlValue[]): (SqlValue | undefined)[] {
    const { writer, table } = this.local;
    const { carried } = this.mapping;
    const before = carried.columns.length < table.columns.length ? writer.read(key) : undefined;
    return writer.mergeRow(before, carried, values);
  }
}

function restrictColumns({ columns, valueIndexes }: CarriedColumns, wanted: readonly number[]): CarriedColumns {
  const kept = columns.map((_, index) => index).filter((index) => wanted.includes(columns[index]!));
  return { columns: kept.map((index) => columns[index]!), valueIndexes: kept.map((index) => valueIndexes[index]!) };
}

/** Returns true if an error is caused by the row or its table, and not by the database file or a lock. */
function isRowError(error: unknown): boolean {
  return error instanceof Error && !(error instanceof RowRejectedError) && sqliteProblem(error) === "other";
}
