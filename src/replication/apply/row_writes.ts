/**
 * Carries out the decisions about one table's changes. Uncontested changes are queued, so that consecutive ones can
 * share a statement. No row is written twice.
 */
import { RowRejectedError } from "../../sqlite/writer/row_rejection.ts";
import { type CarriedColumns, type DisplacementRules, isUniqueViolation } from "../../sqlite/writer/row_writer.ts";
import { type Change, type Key, type Op, OP_DELETE, OP_INSERT, type SqlValue } from "../../wire/change.ts";
import type { DeferredRow, LaterParkedChanges } from "./parked_lookahead.ts";
import type { ColumnMapping, LocalTable } from "./table_mapping.ts";

/** A write of some columns of one row. */
export interface RowWrite {
  readonly op: Op;
  readonly key: Key;
  readonly carried: CarriedColumns;
  readonly values: readonly SqlValue[];
}

export class RowWrites {
  private changes: Change[] = [];
  private keys: Key[] = [];
  /** The columns that all queued changes set if they are patches, or undefined if they are whole rows and deletes. */
  private patch: CarriedColumns | undefined;

  constructor(
    private readonly local: LocalTable,
    private readonly mapping: ColumnMapping,
    private readonly displacing: DisplacementRules,
    private readonly laterParked?: LaterParkedChanges,
  ) {}

  /** @param patch the columns that the change sets, if it is a patch */
  queue(change: Change, key: Key, patch?: CarriedColumns): void {
    if (patch !== this.patch) this.flush();
    this.patch = patch;
    this.changes.push(change);
    this.keys.push(key);
  }

  /** Writes the queued changes, with one statement for each run of upserts, deletes or patches where possible. */
  flush(): void {
    const { changes, keys, local: { writer, hasTriggers }, mapping: { carried } } = this;
    if (changes.length === 0) return;
    this.changes = [];
    this.keys = [];
    if (this.patch !== undefined) return writer.patchRun(this.patch, changes, keys);
    let writeSinglyUntil = !hasTriggers && writer.supportsRuns ? 0 : changes.length;
    for (let offset = 0; offset < changes.length;) {
      const end = offset + (offset < writeSinglyUntil ? 0 : writer.getRunLength(carried, changes, offset));
      if (end - offset < 2) {
        const { op, values } = changes[offset]!;
        this.write({ op, key: keys[offset++]!, carried, values });
      } else if (this.writeRun(changes.slice(offset, end), keys.slice(offset, end))) offset = end;
      else writeSinglyUntil = end;
    }
  }

  /** Returns false, with nothing changed, if any change of the run needs individual handling. */
  private writeRun(run: readonly Change[], keys: readonly Key[]): boolean {
    const { writer, table } = this.local;
    if (table.nullableKey && keys.some((key) => key.includes(null))) return false;
    try {
      if (run[0]!.op === OP_DELETE) writer.removeRun(keys);
      else writer.insertRun(this.mapping.carried, run, keys);
    } catch (error) {
      if (!isUniqueViolation(error)) throw error;
      return false;
    }
    return true;
  }

  /** Writes or deletes one row. */
  write(write: RowWrite): void {
    const { op, key, carried, values } = write;
    const { writer, table, hasTriggers } = this.local;
    if (op === OP_DELETE) return this.remove(key);
    // Read the row first: a trigger may cancel the write and must not fire for an unchanged row, and a key that
    // contains NULL never causes an ON CONFLICT.
    if (hasTriggers || (table.nullableKey && key.includes(null))) return this.upsert(write);
    try {
      if (op === OP_INSERT || !writer.updateExisting(carried, values, key)) writer.insertOrUpdate(carried, values, key);
    } catch (error) {
      if (!isUniqueViolation(error)) throw error;
      this.upsert(write);
    }
  }

  /** Deletes the other rows that hold one of the written row's UNIQUE values. */
  displaceOthers(write: RowWrite): void {
    if (write.op === OP_DELETE || this.local.table.uniques.length === 0) return;
    this.local.writer.displaceOthers(toRow(this.local, write), this.displacing);
  }

  /**
   * Applies a change only to the columns that a newer change of its row does not set, as the nodes do that apply both in
   * stream order. A delete resets these columns to their defaults.
   */
  writeUnsetColumns({ op, key, carried, values }: RowWrite, unsetColumns: readonly number[]): void {
    const { writer } = this.local;
    if (unsetColumns.length === 0) return;
    if (op === OP_DELETE) return writer.resetColumns(key, unsetColumns);
    const unset = restrictColumns(carried, unsetColumns);
    if (unset.columns.length > 0 && writer.read(key) !== undefined) writer.upsert(unset, values, key, this.displacing);
  }

  private remove(key: Key): void {
    const { writer, table, hasTriggers } = this.local;
    const before = hasTriggers ? writer.read(key) : undefined;
    if (!writer.remove(key) && before !== undefined) {
      throw new RowRejectedError(table.name, "an application trigger prevents the row from being deleted");
    }
  }

  /**
   * Writes a row, resolving UNIQUE conflicts. With later parked changes, the rows that hold its UNIQUE values are first
   * advanced to their final state, which may free the values or delete the rows. If rows exchange values, all of the
   * conflicting rows are removed before any is written.
   */
  private upsert(write: RowWrite): void {
    const { local: { writer, table }, laterParked, displacing } = this;
    if (laterParked === undefined || table.uniques.length === 0) {
      return writer.upsert(write.carried, write.values, write.key, displacing);
    }
    const ownKey = writer.canonicalizeKey(write.key);
    const first: DeferredRow = { row: toRow(this.local, write), byConstraint: displacing.byConstraint };
    const deferred = [first];
    for (const entry of deferred) {
      for (const holder of writer.findConflictingKeys(entry.row)) {
        if (writer.canonicalizeKey(holder) !== ownKey) {
          const next = displacing.newer(holder) === undefined ? laterParked.applyEarly(holder) : undefined;
          if (next !== undefined) deferred.push(next);
        } else if (entry !== first) writer.remove(write.key);
      }
    }
    for (const { row, byConstraint } of deferred) {
      const columns = row.map((_, column) => column).filter((column) => row[column] !== undefined);
      const values = row.map((value) => value ?? null);
      writer.upsert({ columns, valueIndexes: columns }, values, writer.extractKey(row), {
        ...displacing,
        byConstraint,
      });
    }
  }
}

/** Returns the row that a write produces, in table column order. Columns that it lacks keep their current values. */
export function toRow(
  { writer, table }: LocalTable,
  { key, carried, values }: Omit<RowWrite, "op">,
): (SqlValue | undefined)[] {
  const before = carried.columns.length < table.columns.length ? writer.read(key) : undefined;
  return writer.mergeRow(before, carried, values);
}

function restrictColumns({ columns, valueIndexes }: CarriedColumns, wanted: readonly number[]): CarriedColumns {
  const kept = columns.map((_, index) => index).filter((index) => wanted.includes(columns[index]!));
  return { columns: kept.map((index) => columns[index]!), valueIndexes: kept.map((index) => valueIndexes[index]!) };
}
