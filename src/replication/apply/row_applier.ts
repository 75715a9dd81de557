/**
 * Lays changes on the rows of a table, under whatever is newer: what is pending here wins where it speaks, so that the
 * application never sees its own write disappear, and every table is the accepted prefix of the stream with this node's
 * pending entries on top (I1). Nothing is written twice.
 */
import { type Change, OP_DELETE, OP_INSERT, type SqlValue } from "../../wire/change.ts";
import { refusalOf, sqliteProblem } from "../../sqlite/driver/connection.ts";
import { type Carried, type Displacing, isUniqueViolation, type OpenColumns } from "../../sqlite/writer/row_writer.ts";
import { keyOf, type LocalTable, type Mapping } from "./table_mapping.ts";

/** A table's changes can't be applied; the transaction is run again with the table parked. */
export class TableProblem extends Error {
  constructor(readonly table: string, readonly reason: string) {
    super(`${table}: ${reason}`);
  }
}

/** Changes of a table that the ones which are laid go under. */
export interface Newer {
  readonly openColumns: OpenColumns;
  /** does an upsert among them hold one of a row's UNIQUE values? `row` by the table's columns */
  holdsUniqueOf(row: readonly (SqlValue | undefined)[]): boolean;
  /**
   * Where they wait: gives a row ahead of its turn what is said of it there, so that it may make way for another one.
   * @returns the row, if others are in its way: it is taken out of the table until they have moved
   */
  settle?(key: readonly SqlValue[]): Moved | undefined;
}

export interface Moved {
  /** by the table's columns */
  readonly row: readonly (SqlValue | undefined)[];
  /** constraints by which it displaces others */
  readonly by: readonly boolean[];
}

export function both(one: Newer | undefined, other: Newer | undefined): Newer | undefined {
  if (one === undefined || other === undefined) return one ?? other;
  return {
    openColumns: (key) => one.openColumns(key) ?? other.openColumns(key),
    holdsUniqueOf: (row) => one.holdsUniqueOf(row) || other.holdsUniqueOf(row),
  };
}

/** A change goes under newer ones. */
export type Lost = (change: Change, key: readonly SqlValue[]) => void;

/**
 * @param waiting what waits behind them
 * @throws TableProblem for a row that the table refuses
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

  /** Runs of upserts, or deletes, with one statement where nothing has to be looked at before, the others one by one. */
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

  /** @returns false, with nothing changed, when one of them must be looked at */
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

  /** Is there something newer about its row, or with one of its UNIQUE values? */
  private isUnder(change: Change, key: readonly SqlValue[]): boolean {
    if (this.newer === undefined) return false;
    if (this.openColumns(key) !== undefined) return true;
    return change.op !== OP_DELETE && this.local.table.uniques.length > 0 &&
      this.newer.holdsUniqueOf(this.rowOf(change, key));
  }

  /** The rows that it displaced are gone all the same, and it says what the newer ones leave open. */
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
      throw new Error("a trigger of the application keeps the row from being deleted");
    }
  }

  private write(change: Change, key: readonly SqlValue[]): void {
    const { writer, table, hasTriggers } = this.local;
    const { carried } = this.mapping;
    // a trigger may undo what is written, and must not run where nothing changes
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
   * Rows that hold one of its UNIQUE values may have given it up since, or be gone. Where rows hand their values on to each
   * other, all that are in the way are taken out first.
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

  /** The row as the change leaves it; what it does not carry is as it is here. */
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

/** Is this about the row and its table, rather than about the file or a lock? */
function isRowProblem(error: unknown): boolean {
  return error instanceof Error && !(error instanceof TableProblem) && sqliteProblem(error) === "other";
}
