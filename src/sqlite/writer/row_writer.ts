/** Writes rows of one table as the stream orders them: upsert, delete, and the rows that a UNIQUE value displaces. */
import { type Change, OP_DELETE, SqlText, type SqlValue } from "../../wire/change.ts";
import type { Database, DriverValue, Statement } from "../../core/database_interface.ts";
import { canonicalKey } from "../../wire/row_key.ts";
import type { UniqueValues } from "../changelog/pending_index.ts";
import { id } from "../driver/quote.ts";
import type { Table } from "../catalog/introspect.ts";
import type { TriggerPolicy } from "./trigger_policy.ts";
import { fillings, Twin } from "./unique_probe.ts";
import { exactColumns, placeholder, readExact, type TextEncoding, toDriver } from "../driver/values.ts";

/** statements kept for a table; kinds × types of values that rows really have stay far below */
const STATEMENT_LIMIT = 256;

/**
 * Rows that one statement writes: a call of the driver costs as much as the rest of a row's insert (on Deno 300,000 rows/s
 * one by one, 550,000 with 8, 1,000,000 with 32). Runs are cut into these sizes, so that few statements are compiled.
 */
const BULK_ROWS = [32, 8, 2] as const;
/** … and the values that it binds; a table of many columns gains little */
const BULK_VALUES = 512;
/** Rows that are deleted at once, where their keys are integers */
const BULK_DELETES = 512;

/** The columns of a table that a message carries. */
export interface Carried {
  /** indexes into the table's columns */
  readonly columns: readonly number[];
  /** for each of `columns`, and in the same order, its place in the message's values */
  readonly places: readonly number[];
}

/**
 * Of a row that something newer speaks of, the columns that it leaves open; undefined for any other row. One that it speaks
 * of is not displaced.
 */
export type OpenColumns = (key: readonly SqlValue[]) => readonly number[] | undefined;

/** How a row that is written displaces others. */
export interface Displacing {
  readonly newer: OpenColumns;
  /** by which of the table's UNIQUE constraints: those that the node which wrote it has, too */
  readonly by: readonly boolean[];
}

export class RowWriter {
  private readonly statements = new Map<string, Statement>();
  private readonly twin: Twin | undefined;
  private readonly name: string;
  private readonly keyTerms: readonly string[];
  private readonly orAbort: string;
  private readonly allColumns: string;

  constructor(
    private readonly db: Database,
    readonly table: Table,
    private readonly policy: TriggerPolicy,
    private readonly encoding: TextEncoding,
  ) {
    this.name = `main.${id(table.name)}`;
    this.keyTerms = table.key.map((column, i) => id(column) + table.keyCollates[i]!);
    // also what a trigger's own OR says is overruled then, which is why it is not always said
    this.orAbort = table.conflictClause ? " OR ABORT" : "";
    this.allColumns = exactColumns(table.columns.map((column) => `r.${id(column)}`));
    if (table.uniques.length > 0) this.twin = new Twin(db, table, policy, encoding);
  }

  /** The row of a key, all columns; undefined if there is none. */
  read(key: readonly SqlValue[]): SqlValue[] | undefined {
    const row = this.statement(
      "read",
      key,
      (marks) => `SELECT ${this.allColumns} FROM ${this.name} AS r WHERE ${this.is(marks)}`,
    )
      .get(...this.bind(key));
    return row === undefined ? undefined : readExact(row, 0, this.table.columns.length, this.encoding);
  }

  /**
   * INSERT … ON CONFLICT: the fast way, for a table on which no trigger of the application fires. Throws on a clash of
   * another UNIQUE value; nothing is changed then, and `upsert` does it.
   */
  insertOrUpdate(carried: Carried, values: readonly SqlValue[], key: readonly SqlValue[]): void {
    this.insertRows(carried, [values], !this.keyIsExact(key));
  }

  /** Can several rows be written at once? A guard lets only one pass. */
  get takesRuns(): boolean {
    return !this.policy.guards(this.table);
  }

  /**
   * How many of the changes, from `from` on, `insertRun` or `removeRun` write at once: upserts of all columns, with text in
   * the same ones, or deletes. Or 0.
   */
  runLength({ columns, places }: Carried, changes: readonly Change[], from: number): number {
    const first = changes[from]!;
    const lengthOf = (limit: number, isLike: (change: Change) => boolean) => {
      const most = Math.min(limit, changes.length - from);
      let length = 0;
      while (length < most && isLike(changes[from + length]!)) length++;
      return length;
    };
    if (first.op === OP_DELETE) return lengthOf(BULK_DELETES, ({ op }) => op === OP_DELETE);
    if (columns.length < this.table.columns.length) return 0;
    const hasText = places.map((place) => first.values[place] instanceof SqlText);
    const length = lengthOf(Math.min(BULK_ROWS[0], BULK_VALUES / columns.length), ({ op, values }) => {
      return op !== OP_DELETE && places.every((place, i) => values[place] instanceof SqlText === hasText[i]);
    });
    return BULK_ROWS.find((size) => size <= length) ?? 0;
  }

  /** `insertOrUpdate` for changes that `runLength` found alike, in their order: a later one of a row wins. */
  insertRun(carried: Carried, changes: readonly Change[], keys: readonly SqlValue[][]): void {
    this.insertRows(carried, changes.map(({ values }) => values), !keys.every((key) => this.keyIsExact(key)));
  }

  /** UPDATE of what is carried. @returns whether the row was there */
  updateBlind(carried: Carried, values: readonly SqlValue[], key: readonly SqlValue[]): boolean {
    const withKey = !this.keyIsExact(key);
    const set = carried.columns.map((_, i) => i).filter((i) =>
      withKey || !this.table.keyIndexes.includes(carried.columns[i]!)
    );
    if (set.length === 0) return this.read(key) !== undefined;
    return this.update(set.map((i) => carried.columns[i]!), set.map((i) => values[carried.places[i]!]!), key) > 0;
  }

  /**
   * Upsert that looks first: leaves an identical row alone, writes only the columns that differ, and displaces what is
   * in the way. Where something newer speaks of that, the row itself goes.
   */
  upsert(carried: Carried, values: readonly SqlValue[], key: readonly SqlValue[], how: Displacing): void {
    if (this.table.nullableKey && key.includes(null)) this.dropTwins(key);
    const before = this.read(key);
    const row = this.laidOn(before, carried, values);
    if (before === undefined) {
      this.displacing(row, how, () => this.insert(carried, values));
    } else {
      const changed = carried.columns.filter((column) => !same(before[column]!, row[column]!));
      if (changed.length > 0) {
        this.displacing(row, how, () => this.update(changed, changed.map((column) => row[column]!), key));
      }
    }
  }

  /** A row, by the table's columns, as an upsert leaves it: undefined where a new one takes the column's default. */
  laidOn(
    before: readonly SqlValue[] | undefined,
    carried: Carried,
    values: readonly SqlValue[],
  ): (SqlValue | undefined)[] {
    const row: (SqlValue | undefined)[] = before === undefined ? this.table.columns.map(() => undefined) : [...before];
    carried.columns.forEach((column, i) => row[column] = values[carried.places[i]!]!);
    return row;
  }

  /** The values of its UNIQUE constraints that SQLite computes for a row. */
  readonly uniqueValues: UniqueValues = (row) => this.twin!.uniqueValues(row);

  /**
   * Deletes the other rows that hold one of a row's UNIQUE values.
   * @returns whether the row may be there: nothing newer holds one of them. Or why it can't be: another one is in the way
   */
  displaceOthers(row: readonly (SqlValue | undefined)[], { newer, by }: Displacing): boolean | string {
    if (this.twin === undefined) return true;
    const own = this.canonical(this.keyOf(row));
    let isClear = true;
    let clash: string | undefined;
    for (const { key, constraints } of this.twin.conflicts(row)) {
      if (this.canonical(key) === own) continue;
      const open = newer(key);
      if (open !== undefined) {
        if (open.length === 0) isClear = false;
        else this.forget(key, open);
      } else if (!constraints.some((constraint) => by[constraint])) {
        clash = this.clash(constraints[0]!);
      } else if (!this.remove(key) && this.read(key) !== undefined) {
        throw new Error("a row that holds the same UNIQUE value can't be deleted");
      }
    }
    return clash ?? isClear;
  }

  /** A row that holds one of another's UNIQUE values. */
  firstHolderOf(row: readonly (SqlValue | undefined)[]): SqlValue[] | undefined {
    const [holder] = this.twin?.conflicts(row) ?? [];
    return holder && this.read(holder.key);
  }

  /** Keys of the other rows that hold one of its UNIQUE values. */
  holdersOf(row: readonly (SqlValue | undefined)[]): (readonly SqlValue[])[] {
    return [...this.twin?.conflicts(row) ?? []].map(({ key }) => key);
  }

  private clash(constraint: number): string {
    const { name } = this.table.uniques[constraint]!;
    return `two rows have the same value under ${name}, which was not there where one of them was written: change or delete one there`;
  }

  /** Makes a row anew without what it has in some columns. */
  forget(key: readonly SqlValue[], columns: readonly number[]): void {
    const row = this.read(key);
    if (row === undefined) return;
    const kept = row.map((_, column) => column).filter((column) => !columns.includes(column));
    this.remove(key);
    this.insert({ columns: kept, places: kept }, row);
  }

  /** @returns whether there was a row */
  remove(key: readonly SqlValue[]): boolean {
    const statement = this.statement("delete", key, (marks) => `DELETE FROM ${this.name} WHERE ${this.is(marks)}`);
    return this.policy.write(this.table, () => statement.run(...this.bind(key))) > 0;
  }

  /** `remove` for several rows, none of whose keys holds NULL. */
  removeRun(keys: readonly (readonly SqlValue[])[]): void {
    const ids = new Set(keys.map(([id]) => id).filter((id) => typeof id === "bigint"));
    if (this.table.assignedKey && ids.size > 1) {
      this.removeIds([...ids]);
      keys = keys.filter(([id]) => typeof id !== "bigint");
    }
    for (let at = 0; at < keys.length;) {
      const size = BULK_ROWS.find((size) => size <= keys.length - at) ?? 1;
      const some = keys.slice(at, at += size).flat();
      const width = this.keyTerms.length;
      const statement = this.statement(`delete ${size}`, some, (marks) => {
        if (width === 1) return `DELETE FROM ${this.name} WHERE ${this.keyTerms[0]} IN (${marks.join(", ")})`;
        const rows = Array.from(
          { length: size },
          (_, row) => `(${marks.slice(row * width, (row + 1) * width).join(", ")})`,
        );
        return `DELETE FROM ${this.name} WHERE (${this.keyTerms.join(", ")}) IN (VALUES ${rows.join(", ")})`;
      });
      statement.run(...this.bind(some));
    }
  }

  /** By the INTEGER PRIMARY KEY: neighbours cost a seventh of what they do one by one, others a third. */
  private removeIds(ids: readonly bigint[]): void {
    const lowest = ids.reduce((a, b) => a < b ? a : b);
    const highest = ids.reduce((a, b) => a > b ? a : b);
    const [key] = this.keyTerms;
    if (highest - lowest === BigInt(ids.length - 1)) {
      const range = () => `DELETE FROM ${this.name} WHERE ${key} BETWEEN ? AND ?`;
      this.statement("delete range", [lowest, highest], range).run(lowest, highest);
    } else {
      const listed = () => `DELETE FROM ${this.name} WHERE ${key} IN (SELECT value FROM json_each(?))`;
      this.statement("delete listed", [null], listed).run(`[${ids.join()}]`);
    }
  }

  keyOf(row: readonly (SqlValue | undefined)[]): SqlValue[] {
    return this.table.keyIndexes.map((index) => row[index] ?? null);
  }

  canonical(key: readonly SqlValue[]): string {
    return canonicalKey(key, this.table.collations);
  }

  private insertRows(carried: Carried, rows: readonly (readonly SqlValue[])[], withKey: boolean): void {
    this.policy.write(this.table, () =>
      this.runRows(`insert ${rows.length} ${withKey}`, carried, rows, (marks) => {
        return this.insertSql(carried, marks, rows.length, withKey);
      }));
  }

  private insert(carried: Carried, values: readonly SqlValue[]): number {
    return this.runRows("new 1", carried, [values], (marks) => this.insertInto(carried, marks, 1));
  }

  private runRows(
    kind: string,
    carried: Carried,
    rows: readonly (readonly SqlValue[])[],
    sql: (marks: readonly string[]) => string,
  ): number {
    const row = carried.places.map((place) => rows[0]![place]!);
    const statement = this.statement(`${kind} ${carried.columns.join()}`, row, sql);
    const bound: DriverValue[] = [];
    for (const values of rows) {
      for (const place of carried.places) bound.push(toDriver(values[place]!, this.encoding));
    }
    return statement.run(...bound);
  }

  private update(columns: readonly number[], values: readonly SqlValue[], key: readonly SqlValue[]): number {
    const all = [...values, ...key];
    const statement = this.statement(`update ${columns.join()}`, all, (marks) => {
      const set = columns.map((column, i) => `${id(this.table.columns[column]!)} = ${marks[i]}`).join(", ");
      return `UPDATE${this.orAbort} ${this.name} SET ${set} WHERE ${this.is(marks.slice(columns.length))}`;
    });
    return this.policy.write(this.table, () => statement.run(...this.bind(all)));
  }

  /** Runs `write`; where a UNIQUE value is in the way, deletes the other rows that hold it, and runs it again. */
  private displacing(row: readonly (SqlValue | undefined)[], how: Displacing, write: () => number): void {
    let changed: number;
    try {
      changed = write();
    } catch (error) {
      if (this.twin === undefined || !isUniqueViolation(error)) throw error;
      const isClear = this.displaceOthers(row, how);
      if (typeof isClear === "string") throw new Error(isClear);
      if (!isClear) {
        this.remove(this.keyOf(row));
        return;
      }
      changed = write();
    }
    if (changed === 0) throw new Error("a trigger of the application keeps the row from being written");
  }

  /** A key with NULL may stand in several rows; the stream knows one. */
  private dropTwins(key: readonly SqlValue[]): void {
    const count = () =>
      Number(
        this.statement("count", key, (marks) => `SELECT count(*) FROM ${this.name} WHERE ${this.is(marks)}`).get(
          ...this.bind(key),
        )![0],
      );
    while (count() > 1) {
      const rowid = id(this.table.rowid ?? "rowid");
      const one = `DELETE FROM ${this.name} WHERE ${rowid} = (SELECT min(${rowid}) FROM ${this.name} WHERE `;
      const statement = this.statement("delete one", key, (marks) => `${one}${this.is(marks)})`);
      const gone = this.policy.write(this.table, () => statement.run(...this.bind(key)));
      if (gone === 0) throw new Error("rows that share a NULL key can't be told apart");
    }
  }

  private insertInto(carried: Carried, marks: readonly string[], rows: number): string {
    const filled = fillings(this.table, (column) => carried.columns.includes(column));
    const columns = [...carried.columns, ...filled.columns].map((column) => id(this.table.columns[column]!));
    const row = `(${[...marks, ...filled.sql].join(", ")})`;
    const values = Array.from({ length: rows }, () => row).join(", ");
    return `INSERT${this.orAbort} INTO ${this.name}(${columns.join(", ")}) VALUES ${values}`;
  }

  private insertSql(carried: Carried, marks: readonly string[], rows: number, withKey: boolean): string {
    const columns = carried.columns.filter((column) => withKey || !this.table.keyIndexes.includes(column)).map((
      column,
    ) => id(this.table.columns[column]!));
    const action = columns.length === 0
      ? "DO NOTHING"
      : `DO UPDATE SET ${columns.map((column) => `${column} = excluded.${column}`).join(", ")}`;
    return `${this.insertInto(carried, marks, rows)} ON CONFLICT (${this.keyTerms.join(", ")}) ${action}`;
  }

  /** Equal keys may differ in bytes (NOCASE, 1 and 1.0), and then the key is written too. */
  private keyIsExact(key: readonly SqlValue[]): boolean {
    if (this.table.assignedKey) return true;
    return key.every((value, i) => {
      return typeof value !== "number" && typeof value !== "bigint" &&
        this.table.collations[i]!.toUpperCase() === "BINARY";
    });
  }

  private is(marks: readonly string[]): string {
    return this.keyTerms.map((term, i) => `${term} IS ${marks[i]}`).join(" AND ");
  }

  private statement(kind: string, values: readonly SqlValue[], sql: (marks: string[]) => string): Statement {
    let name = `${kind} `;
    for (const value of values) name += value instanceof SqlText ? "t" : ".";
    let statement = this.statements.get(name);
    if (statement === undefined) {
      if (this.statements.size >= STATEMENT_LIMIT) this.statements.clear();
      statement = this.db.prepare(sql(values.map((value) => placeholder(value, this.encoding))));
      this.statements.set(name, statement);
    }
    return statement;
  }

  private bind(values: readonly SqlValue[]): DriverValue[] {
    return values.map((value) => toDriver(value, this.encoding));
  }
}

/** Same storage class, same bytes. */
export function same(a: SqlValue, b: SqlValue): boolean {
  if (a instanceof SqlText) return b instanceof SqlText && sameBytes(a.bytes, b.bytes);
  if (a instanceof Uint8Array) return b instanceof Uint8Array && sameBytes(a, b);
  return Object.is(a, b);
}

function sameBytes(a: Uint8Array, b: Uint8Array): boolean {
  if (a.length !== b.length) return false;
  for (let i = 0; i < a.length; i++) if (a[i] !== b[i]) return false;
  return true;
}

export function isUniqueViolation(error: unknown): boolean {
  return error instanceof Error && /UNIQUE constraint failed|PRIMARY KEY must be unique/.test(error.message);
}
