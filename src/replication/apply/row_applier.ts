/**
 * Applies changes to the rows of one table. Newer changes take precedence for the columns that they set, so the
 * application never sees its own write disappear, and the table equals the accepted messages with this node's pending
 * entries on top (I1). No row is written twice to achieve this.
 */
import { type Change, OP_DELETE, OP_INSERT, type SqlValue } from "../../wire/change.ts";
import { refusalOf, sqliteProblem } from "../../sqlite/driver/connection.ts";
import { type Carried, type Displacing, isUniqueViolation, type OpenColumns } from "../../sqlite/writer/row_writer.ts";
import { keyOf, type LocalTable, type Mapping } from "./table_mapping.ts";

/** Thrown when a table rejects a change. The transaction is rolled back and retried with the table parked. */
export class TableProblem extends Error {
  constructor(readonly table: string, readonly reason: string) {
    super(`${table}: ${reason}`);
  }
}

/** Newer changes that take precedence over the changes being applied: pending entries or later parked changes. */
export interface Newer {
  /** Returns the columns that the newest change to a row does not set, or undefined if the row has no newer change. */
  readonly openColumns: OpenColumns;
  /** Returns true if a newer upsert has one of the UNIQUE values of `row`, which is in table column order. */
  holdsUniqueOf(row: readonly (SqlValue | undefined)[]): boolean;
  /**
   * Applies a row's last parked change ahead of its position, so that the row may free a UNIQUE value for another row.
   * Only parked changes support this.
   * @returns the new row if it conflicts with other rows. It has been deleted, and the caller must write it once they
   * have moved.
   */
  settle?(key: readonly SqlValue[]): Moved | undefined;
}

/** A row that is written only after the rows that hold its UNIQUE values have moved. */
export interface Moved {
  /** The values in table column order. */
  readonly row: readonly (SqlValue | undefined)[];
  /** For each UNIQUE constraint, true if the row may displace others through it. */
  readonly by: readonly boolean[];
}

/** Combines two sets of newer changes, consulting `first` before `second`. A combination has no `applyEarly`. */
export function both(one: Newer | undefined, other: Newer | undefined): Newer | undefined {
  if (one === undefined || other === undefined) return one ?? other;
  return {
    openColumns: (key) => one.openColumns(key) ?? other.openColumns(key),
    holdsUniqueOf: (row) => one.holdsUniqueOf(row) || other.holdsUniqueOf(row),
  };
}

/** Called for each change that a newer change supersedes. */
export type Lost = (change: Change, key: readonly SqlValue[]) => void;

/**
 * Applies changes in order, giving precedence to `pending` and `laterParked`.
 * @param laterParked the parked changes that follow `changes`
 * @throws RowRejectedError if the table rejects a row
 */
export function applyChanges(
  changes: readonly Change[],
  local: LocalTable,
  mapping: Mapping,
  pending: Newer | undefined,
  lost: Lost,
  waiting?: Newer,
): void {
  try {
    new RowChanges(local, mapping, pending, lost, waiting).applyRows(changes);
  } catch (error) {
    if (!isRowProblem(error)) throw error;
    throw new TableProblem(local.table.name, refusalOf(error as Error));
  }
}

class RowChanges {
  private readonly newer: Newer | undefined;
  private readonly openColumns: OpenColumns;
  private readonly displacing: Displacing;

  constructor(
    private readonly local: LocalTable,
    private readonly mapping: Mapping,
    private readonly pending: Newer | undefined,
    private readonly lost: Lost,
    private readonly waiting: Newer | undefined,
  ) {
    this.newer = both(pending, waiting);
    this.openColumns = this.newer?.openColumns ?? (() => undefined);
    this.displacing = { newer: pending?.openColumns ?? (() => undefined), by: mapping.displaces };
  }

  /** Writes each run of upserts or deletes with one statement where possible, and all other changes one at a time. */
  applyRows(changes: readonly Change[]): void {
    const { writer, hasTriggers } = this.local;
    let oneByOne = !hasTriggers && writer.takesRuns ? 0 : changes.length;
    for (let at = 0; at < changes.length;) {
      const length = at < oneByOne ? 0 : writer.runLength(this.mapping.carried, changes, at);
      if (length < 2) this.applyRow(changes[at++]!);
      else if (this.applyRun(changes.slice(at, at + length))) at += length;
      else oneByOne = at + length;
    }
  }

  /** Writes a run. Returns false, with nothing changed, if any of its changes needs individual handling. */
  private applyRun(run: readonly Change[]): boolean {
    const { writer, table } = this.local;
    const keys = run.map((change) => this.keyOf(change));
    if (table.nullableKey && keys.some((key) => key.includes(null))) return false;
    if (run.some((change, place) => this.isUnder(change, keys[place]!))) return false;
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
    const key = this.keyOf(change);
    if (this.isUnder(change, key)) {
      this.lost(change, key);
      this.applySupersededRow(change, key);
    } else if (change.op === OP_DELETE) this.remove(key);
    else this.write(change, key);
  }

  /** Returns true if a newer change affects the same row or has one of the upsert's UNIQUE values. */
  private isUnder(change: Change, key: readonly SqlValue[]): boolean {
    if (this.newer === undefined) return false;
    if (this.openColumns(key) !== undefined) return true;
    return change.op !== OP_DELETE && this.local.table.uniques.length > 0 &&
      this.newer.holdsUniqueOf(this.rowOf(change, key));
  }

  /**
   * Applies the effects that a superseded change still has on the nodes that apply it in stream order:
   * - An upsert displaces other rows, and sets the columns that the newer change does not set.
   * - A delete resets those columns to their defaults.
   * - If only a UNIQUE value is contested, the newer change displaces the upserted row, so that row is deleted.
   */
  private applySupersededRow(change: Change, key: readonly SqlValue[]): void {
    const { writer, table } = this.local;
    const open = this.openColumns(key);
    if (change.op === OP_DELETE) {
      if (open!.length > 0) writer.forget(key, open!);
      return;
    }
    if (table.uniques.length > 0) writer.displaceOthers(this.rowOf(change, key), this.displacing);
    if (open === undefined) writer.remove(key);
    else if (open.length > 0 && writer.read(key) !== undefined) {
      const carried = only(this.mapping.carried, open);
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
      if (change.op === OP_INSERT || !writer.updateBlind(carried, change.values, key)) {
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
    const settle = this.waiting?.settle;
    if (settle === undefined || table.uniques.length === 0) {
      writer.upsert(this.mapping.carried, change.values, key, this.displacing);
      return;
    }
    const own = writer.canonical(key);
    const first: Moved = { row: this.rowOf(change, key), by: this.mapping.displaces };
    const moved = [first];
    for (const one of moved) {
      for (const holder of writer.holdersOf(one.row)) {
        if (writer.canonical(holder) !== own) {
          const next = this.pending?.openColumns(holder) === undefined ? settle(holder) : undefined;
          if (next !== undefined) moved.push(next);
        } else if (one !== first) writer.remove(key);
      }
    }
    for (const { row, by } of moved) {
      const columns = row.map((_, column) => column).filter((column) => row[column] !== undefined);
      const values = row.map((value) => value ?? null);
      writer.upsert({ columns, places: columns }, values, writer.keyOf(row), { ...this.displacing, by });
    }
  }

  private keyOf(change: Change): SqlValue[] {
    return keyOf(change, this.mapping);
  }

  /** Returns the row that an upsert produces. Columns that the change lacks keep their current values. */
  private rowOf({ values }: Change, key: readonly SqlValue[]): (SqlValue | undefined)[] {
    const { writer, table } = this.local;
    const { carried } = this.mapping;
    const before = carried.columns.length < table.columns.length ? writer.read(key) : undefined;
    return writer.laidOn(before, carried, values);
  }
}

function only({ columns, places }: Carried, some: readonly number[]): Carried {
  const kept = columns.map((_, place) => place).filter((place) => some.includes(columns[place]!));
  return { columns: kept.map((place) => columns[place]!), places: kept.map((place) => places[place]!) };
}

/** Returns true if an error is caused by the row or its table, and not by the database file or a lock. */
function isRowProblem(error: unknown): boolean {
  return error instanceof Error && !(error instanceof TableProblem) && sqliteProblem(error) === "other";
}
