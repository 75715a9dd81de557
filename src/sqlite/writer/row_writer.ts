/**
 * Writes replicated rows to one table: upserts, deletes, and the removal of rows displaced through a UNIQUE constraint.
 */
import { type Change, isIdenticalValue, OP_DELETE, SqlText, type SqlValue } from "../../wire/change.ts";
import type { Database, DriverValue, Statement } from "../../core/database_interface.ts";
import { canonicalKey } from "../../wire/row_key.ts";
import type { UniqueValues } from "../changelog/pending_index.ts";
import { isStatementRejected } from "../driver/connection.ts";
import { id } from "../driver/quote.ts";
import type { Table } from "../catalog/introspect.ts";
import { RowRejectedError } from "./row_rejection.ts";
import type { TriggerPolicy } from "./trigger_policy.ts";
import { buildFillValues, UniqueProbe } from "../catalog/unique_probe.ts";
import { exactColumns, placeholder, readExact, type TextEncoding, toDriver } from "../driver/values.ts";

/** The limit of the per-table statement cache. Real combinations of operation and value types stay far below it. */
const MAX_CACHED_STATEMENTS = 256;

/**
 * The row counts of multi-row statements. A driver call costs as much as inserting a row: Deno writes 300,000 rows/s
 * singly, 550,000 in groups of 8 and 1,000,000 in groups of 32. Fixed sizes keep the number of statements small.
 */
const BULK_ROW_COUNTS = [32, 8, 2] as const;
/** The maximum number of values bound by a multi-row insert. Wide tables gain little from batching. */
const MAX_BULK_VALUES = 512;
/** The maximum length of a run of deletes. A run of integer keys is deleted with a single statement. */
const MAX_BULK_DELETES = 512;

/** Maps the values in a message to the columns of the local table. */
export interface CarriedColumns {
  /** Indexes into the local table's columns. */
  readonly columns: readonly number[];
  /** For each entry of `columns`, the index of its value in the change. */
  readonly valueIndexes: readonly number[];
}

/** Determines which existing rows a written row may displace. */
export interface DisplacementRules {
  /**
   * If a newer change affects the row, returns the columns that this change does not set. Returns undefined for any
   * other row. A row with a newer change is never displaced.
   */
  readonly newer: (key: readonly SqlValue[]) => readonly number[] | undefined;
  /** Returns true if no newer change has one of the row's UNIQUE values. */
  readonly isUnclaimed?: (row: readonly (SqlValue | undefined)[]) => boolean;
  /** For each UNIQUE constraint of the table, true if it may displace rows because the origin also has it. */
  readonly byConstraint: readonly boolean[];
  /** Called before the row with the key `key` is deleted because `row` has one of its UNIQUE values. */
  readonly onDisplace?: (key: readonly SqlValue[], row: readonly (SqlValue | undefined)[]) => void;
  /** Called after a row with a newer change has instead lost the columns that this change does not set. */
  readonly onReset?: (before: readonly SqlValue[], after: readonly SqlValue[] | undefined) => void;
}

/** Whether a row can be written after the rows that it displaces have been deleted. */
type Displacement =
  | { readonly kind: "clear" }
  /** A row with a newer change holds one of its UNIQUE values. */
  | { readonly kind: "held by newer row" }
  /** It conflicts with another row under a constraint that its origin lacked. */
  | { readonly kind: "violation"; readonly constraint: number };

/** Called with the keys of the rows that were written or deleted, including displaced rows. */
export type WriteListener = (keys: readonly (readonly SqlValue[])[]) => void;

export class RowWriter {
  private readonly statements = new Map<string, Statement>();
  private readonly probe: UniqueProbe | undefined;
  private readonly name: string;
  private readonly keyTerms: readonly string[];
  private readonly orAbort: string;
  private readonly allColumns: string;

  constructor(
    private readonly db: Database,
    readonly table: Table,
    private readonly policy: TriggerPolicy,
    protected readonly encoding: TextEncoding,
    protected readonly onWritten: WriteListener,
  ) {
    this.name = `main.${id(table.name)}`;
    this.keyTerms = table.key.map((column, i) => id(column) + table.keyCollates[i]!);
    // OR ABORT also overrides the conflict clauses inside triggers, so use it only if the table declares its own.
    this.orAbort = table.conflictClause ? " OR ABORT" : "";
    this.allColumns = exactColumns(table.columns.map((column) => `r.${id(column)}`));
    if (table.uniques.length > 0) this.probe = new UniqueProbe(db, table, policy, encoding);
  }

  /** Runs `action`, which reads or writes the listed keys. A writer that has no index finds them all in one scan. */
  withKeys<T>(_listKeys: () => readonly (readonly SqlValue[])[], action: () => T): T {
    return action();
  }

  /** Returns all columns of the row with the given key, or undefined if it does not exist. */
  read(key: readonly SqlValue[]): SqlValue[] | undefined {
    const row = this.statement(
      "read",
      key,
      (placeholders) =>
        `SELECT ${this.allColumns} FROM ${this.name} AS r WHERE ${this.buildKeyCondition(placeholders)}`,
    )
      .get(...this.bind(key));
    return row === undefined ? undefined : readExact(row, 0, this.table.columns.length, this.encoding);
  }

  /**
   * Writes a row with INSERT … ON CONFLICT. This is the fast path for tables without application triggers. If another
   * UNIQUE constraint is violated, it throws without changing anything, and the caller must use `upsert`.
   */
  insertOrUpdate(carried: CarriedColumns, values: readonly SqlValue[], key: readonly SqlValue[]): void {
    this.insertRows(carried, [values], !this.keyIsExact(key));
    this.onWritten([key]);
  }

  /** True if one statement can write several rows. Guard triggers allow only one row per statement. */
  get supportsRuns(): boolean {
    return !this.policy.guards(this.table);
  }

  /**
   * Returns how many changes, starting at index `from`, one call of `insertRun` or `removeRun` can write, or 0 if no
   * run starts there. A run consists of deletes, or of full-row upserts that have text in the same columns.
   */
  getRunLength({ columns, valueIndexes }: CarriedColumns, changes: readonly Change[], from: number): number {
    const first = changes[from]!;
    const countMatching = (limit: number, matches: (change: Change) => boolean) => {
      const maxLength = Math.min(limit, changes.length - from);
      let length = 0;
      while (length < maxLength && matches(changes[from + length]!)) length++;
      return length;
    };
    if (first.op === OP_DELETE) return countMatching(MAX_BULK_DELETES, ({ op }) => op === OP_DELETE);
    if (columns.length < this.table.columns.length) return 0;
    const length = countMatching(Math.min(BULK_ROW_COUNTS[0], MAX_BULK_VALUES / columns.length), ({ op, values }) => {
      return op !== OP_DELETE && hasTextInSameColumns(values, first.values, valueIndexes);
    });
    return BULK_ROW_COUNTS.find((size) => size <= length) ?? 0;
  }

  /**
   * Performs `insertOrUpdate` for a run found by `getRunLength`. If a row occurs more than once, its last change wins.
   */
  insertRun(carried: CarriedColumns, changes: readonly Change[], keys: readonly (readonly SqlValue[])[]): void {
    this.insertRows(carried, changes.map(({ values }) => values), !keys.every((key) => this.keyIsExact(key)));
    this.onWritten(keys);
  }

  /** Updates the columns in the message without comparing their current values. Returns true if the row exists. */
  updateExisting(carried: CarriedColumns, values: readonly SqlValue[], key: readonly SqlValue[]): boolean {
    const withKey = !this.keyIsExact(key);
    const set = carried.columns.map((_, i) => i).filter((i) =>
      withKey || !this.table.keyIndexes.includes(carried.columns[i]!)
    );
    const exists = set.length === 0
      ? this.read(key) !== undefined
      : this.update(set.map((i) => carried.columns[i]!), set.map((i) => values[carried.valueIndexes[i]!]!), key) > 0;
    if (exists) this.onWritten([key]);
    return exists;
  }

  /** Assigns the same columns in several rows, in order. Missing rows are skipped. No UNIQUE value may change. */
  patchRun(carried: CarriedColumns, changes: readonly Change[], keys: readonly (readonly SqlValue[])[]): void {
    if (carried.columns.length === 0) return;
    for (let offset = 0; offset < changes.length;) {
      const end = offset + this.getPatchRunLength(carried, changes, keys, offset);
      if (end > offset) this.patchRows(carried, changes.slice(offset, end), keys.slice(offset, end));
      else this.updateExisting(carried, changes[offset]!.values, keys[offset]!);
      offset = Math.max(end, offset + 1);
    }
  }

  /** Returns how many patches, starting at `from`, have distinct integer keys and text in the same columns, or 0. */
  private getPatchRunLength(
    { valueIndexes }: CarriedColumns,
    changes: readonly Change[],
    keys: readonly (readonly SqlValue[])[],
    from: number,
  ): number {
    if (!this.table.assignedKey || !this.supportsRuns) return 0;
    const limit = Math.min(BULK_ROW_COUNTS[0], MAX_BULK_VALUES / (valueIndexes.length + 1), changes.length - from);
    const first = changes[from]!.values;
    // Numbers are much faster to search than bigints. Two large keys that round to one number only end the run early.
    const ids: number[] = [];
    while (ids.length < limit) {
      const id = keys[from + ids.length]![0];
      if (typeof id !== "bigint" || ids.includes(Number(id))) break;
      if (!hasTextInSameColumns(changes[from + ids.length]!.values, first, valueIndexes)) break;
      ids.push(Number(id));
    }
    return BULK_ROW_COUNTS.find((size) => size > 2 && size <= ids.length) ?? 0;
  }

  /** Writes a run found by `getPatchRunLength` with one statement. */
  private patchRows(
    carried: CarriedColumns,
    changes: readonly Change[],
    keys: readonly (readonly SqlValue[])[],
  ): void {
    const row = [keys[0]![0]!, ...carried.valueIndexes.map((index) => changes[0]!.values[index]!)];
    const statement = this.statement(`patch ${changes.length} ${carried.columns.join()}`, row, (placeholders) => {
      const set = carried.columns.map((column, i) => `${id(this.table.columns[column]!)} = patch.column${i + 2}`);
      const rows = changes.map(() => `(${placeholders.join(", ")})`);
      return `UPDATE${this.orAbort} ${this.name} AS r SET ${set.join(", ")} FROM (VALUES ${
        rows.join(", ")
      }) AS patch ` +
        `WHERE r.${this.keyTerms[0]} = patch.column1`;
    });
    const bound: DriverValue[] = [];
    changes.forEach(({ values }, i) => {
      bound.push(keys[i]![0] as bigint);
      for (const index of carried.valueIndexes) bound.push(toDriver(values[index]!, this.encoding));
    });
    statement.run(...bound);
    this.onWritten(keys);
  }

  /**
   * Reads the existing row and writes only the columns that differ. Rows that conflict on a UNIQUE constraint are
   * displaced, unless a newer change protects them; in that case the written row is deleted instead.
   */
  upsert(
    carried: CarriedColumns,
    values: readonly SqlValue[],
    key: readonly SqlValue[],
    rules: DisplacementRules,
  ): void {
    if (this.table.nullableKey && key.includes(null)) this.deleteDuplicateKeys(key);
    const before = this.read(key);
    const row = this.mergeRow(before, carried, values);
    if (before === undefined) {
      this.writeDisplacing(row, rules, () => this.insert(carried, values));
    } else {
      const changed = carried.columns.filter((column) => !isIdenticalValue(before[column]!, row[column]!));
      if (changed.length > 0) {
        this.writeDisplacing(row, rules, () => this.update(changed, changed.map((column) => row[column]!), key));
      }
    }
    this.onWritten([key]);
  }

  /**
   * Returns the row that an upsert would produce, in table column order. A value is undefined if a new row would use
   * the column's default.
   */
  mergeRow(
    before: readonly SqlValue[] | undefined,
    carried: CarriedColumns,
    values: readonly SqlValue[],
  ): (SqlValue | undefined)[] {
    const row: (SqlValue | undefined)[] = before === undefined ? this.table.columns.map(() => undefined) : [...before];
    carried.columns.forEach((column, i) => row[column] = values[carried.valueIndexes[i]!]!);
    return row;
  }

  /** Has SQLite compute a row's values for each UNIQUE constraint. */
  readonly uniqueValues: UniqueValues = (row) => this.probe!.uniqueValues(row);

  /** Deletes the other rows that share a UNIQUE value with `row`, as far as the rules allow. */
  displaceOthers(row: readonly (SqlValue | undefined)[], rules: DisplacementRules): Displacement {
    const { newer, byConstraint, onDisplace } = rules;
    let result: Displacement = { kind: "clear" };
    if (this.probe === undefined) return result;
    const own = this.canonicalizeKey(this.extractKey(row));
    for (const { key, constraints, rowids } of this.probe.findConflicts(row)) {
      if (this.canonicalizeKey(key) === own) continue;
      const open = newer(key);
      if (open !== undefined) {
        if (open.length > 0) this.resetColumns(key, open, rules.onReset);
        else if (rowids.length > 0 && rules.isUnclaimed?.(row)) this.deleteSuperseded(rowids);
        else if (result.kind === "clear") result = { kind: "held by newer row" };
      } else if (!constraints.some((constraint) => byConstraint[constraint])) {
        result = { kind: "violation", constraint: constraints[0]! };
      } else {
        onDisplace?.(key, row);
        if (!this.remove(key) && this.read(key) !== undefined) {
          throw this.reject(
            "a row with the same UNIQUE value cannot be deleted because an application trigger prevents it; " +
              "change that row's value or drop the trigger on this node",
          );
        }
      }
    }
    return result;
  }

  /** Returns the first existing row that shares a UNIQUE value with `row`. */
  findConflictingRow(row: readonly (SqlValue | undefined)[]): SqlValue[] | undefined {
    const [holder] = this.probe?.findConflicts(row) ?? [];
    return holder && this.read(holder.key);
  }

  /** Returns the keys of the existing rows that share a UNIQUE value with `row`, possibly including its own key. */
  findConflictingKeys(row: readonly (SqlValue | undefined)[]): (readonly SqlValue[])[] {
    return [...this.probe?.findConflicts(row) ?? []].map(({ key }) => key);
  }

  /**
   * Displaces the rows that prevent `row` from being written.
   * @returns false if a newer change holds one of its UNIQUE values, in which case the row itself has been deleted
   */
  protected makeRoomFor(row: readonly (SqlValue | undefined)[], rules: DisplacementRules): boolean {
    const result = this.displaceOthers(row, rules);
    if (result.kind === "violation") {
      throw this.reject(
        `two rows have the same value under ${this.table.uniques[result.constraint]!.name}, a UNIQUE constraint that ` +
          "was missing on the node that wrote one of them; change or delete one of the rows on that node",
      );
    }
    if (result.kind === "held by newer row") this.remove(this.extractKey(row));
    return result.kind === "clear";
  }

  protected reject(reason: string): RowRejectedError {
    return new RowRejectedError(this.table.name, reason);
  }

  /** Resets columns of a row to their defaults by deleting the row and inserting it without them. */
  resetColumns(key: readonly SqlValue[], columns: readonly number[], onReset?: DisplacementRules["onReset"]): void {
    const row = this.read(key);
    if (row === undefined) return;
    const kept = row.map((_, column) => column).filter((column) => !columns.includes(column));
    this.remove(key);
    this.insert({ columns: kept, valueIndexes: kept }, row);
    onReset?.(row, this.read(key));
  }

  /** Deletes a row. Returns true if a row was deleted. */
  remove(key: readonly SqlValue[]): boolean {
    const statement = this.statement(
      "delete",
      key,
      (placeholders) => `DELETE FROM ${this.name} WHERE ${this.buildKeyCondition(placeholders)}`,
    );
    const existed = this.policy.runGuarded(this.table, () => statement.run(...this.bind(key))) > 0;
    if (existed) this.onWritten([key]);
    return existed;
  }

  /** Deletes several rows. The keys must not contain NULL. */
  removeRun(keys: readonly (readonly SqlValue[])[]): void {
    this.onWritten(keys);
    const ids = new Set(keys.map(([id]) => id).filter((id) => typeof id === "bigint"));
    if (this.table.assignedKey && ids.size > 1) {
      this.removeIds([...ids]);
      keys = keys.filter(([id]) => typeof id !== "bigint");
    }
    for (let offset = 0; offset < keys.length;) {
      const size = BULK_ROW_COUNTS.find((size) => size <= keys.length - offset) ?? 1;
      const keyValues = keys.slice(offset, offset += size).flat();
      const width = this.keyTerms.length;
      const statement = this.statement(`delete ${size}`, keyValues, (placeholders) => {
        if (width === 1) return `DELETE FROM ${this.name} WHERE ${this.keyTerms[0]} IN (${placeholders.join(", ")})`;
        const rows = Array.from(
          { length: size },
          (_, row) => `(${placeholders.slice(row * width, (row + 1) * width).join(", ")})`,
        );
        return `DELETE FROM ${this.name} WHERE (${this.keyTerms.join(", ")}) IN (VALUES ${rows.join(", ")})`;
      });
      statement.run(...this.bind(keyValues));
    }
  }

  /**
   * Deletes rows by INTEGER PRIMARY KEY. Compared with single deletes, a contiguous range costs a seventh and a list a
   * third.
   */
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

  extractKey(row: readonly (SqlValue | undefined)[]): SqlValue[] {
    return this.table.keyIndexes.map((index) => row[index] ?? null);
  }

  canonicalizeKey(key: readonly SqlValue[]): string {
    return canonicalKey(key, this.table.collations);
  }

  private insertRows(carried: CarriedColumns, rows: readonly (readonly SqlValue[])[], withKey: boolean): void {
    this.policy.runGuarded(
      this.table,
      () =>
        this.runRows(`insert ${rows.length} ${withKey}`, carried, rows, (placeholders) => {
          return this.buildUpsertSql(carried, placeholders, rows.length, withKey);
        }),
    );
  }

  private insert(carried: CarriedColumns, values: readonly SqlValue[]): number {
    return this.runRows("new 1", carried, [values], (placeholders) => this.buildInsertSql(carried, placeholders, 1));
  }

  private runRows(
    kind: string,
    carried: CarriedColumns,
    rows: readonly (readonly SqlValue[])[],
    sql: (placeholders: readonly string[]) => string,
  ): number {
    const row = carried.valueIndexes.map((index) => rows[0]![index]!);
    const statement = this.statement(`${kind} ${carried.columns.join()}`, row, sql);
    const bound: DriverValue[] = [];
    for (const values of rows) {
      for (const index of carried.valueIndexes) bound.push(toDriver(values[index]!, this.encoding));
    }
    return statement.run(...bound);
  }

  private update(columns: readonly number[], values: readonly SqlValue[], key: readonly SqlValue[]): number {
    const all = [...values, ...key];
    const statement = this.statement(`update ${columns.join()}`, all, (placeholders) => {
      const set = columns.map((column, i) => `${id(this.table.columns[column]!)} = ${placeholders[i]}`).join(", ");
      return `UPDATE${this.orAbort} ${this.name} SET ${set} WHERE ${
        this.buildKeyCondition(placeholders.slice(columns.length))
      }`;
    });
    return this.policy.runGuarded(this.table, () => statement.run(...this.bind(all)));
  }

  /**
   * Runs `write`. On a UNIQUE violation, displaces the conflicting rows and retries, or deletes the row itself if a
   * newer change holds the value.
   */
  private writeDisplacing(row: readonly (SqlValue | undefined)[], rules: DisplacementRules, write: () => number): void {
    let changed: number;
    try {
      changed = write();
    } catch (error) {
      if (this.probe === undefined || !isUniqueViolation(error)) throw error;
      if (!this.makeRoomFor(row, rules)) return;
      changed = write();
    }
    if (changed === 0) throw this.reject("an application trigger prevents the row from being written");
  }

  /**
   * Deletes all but one of the rows with a key that contains NULL. SQLite allows such duplicates, but replication
   * treats them as one row.
   */
  private deleteDuplicateKeys(key: readonly SqlValue[]): void {
    const count = () =>
      Number(
        this.statement("count", key, (placeholders) =>
          `SELECT count(*) FROM ${this.name} WHERE ${this.buildKeyCondition(placeholders)}`).get(
            ...this.bind(key),
          )![0],
      );
    while (count() > 1) {
      const rowid = id(this.table.rowid ?? "rowid");
      const deletePrefix = `DELETE FROM ${this.name} WHERE ${rowid} = (SELECT min(${rowid}) FROM ${this.name} WHERE `;
      const statement = this.statement(
        "delete one",
        key,
        (placeholders) => `${deletePrefix}${this.buildKeyCondition(placeholders)})`,
      );
      const deleted = this.policy.runGuarded(this.table, () => statement.run(...this.bind(key)));
      if (deleted === 0) throw this.reject("a duplicate row with a NULL key cannot be deleted");
    }
  }

  /** Deletes rows whose NULL key a newer row has taken. The other nodes displace them before that row arrives. */
  private deleteSuperseded(rowids: readonly bigint[]): void {
    const sql = () => `DELETE FROM ${this.name} WHERE ${id(this.table.rowid!)} = ?`;
    const statement = this.statement("delete by rowid", [null], sql);
    for (const rowid of new Set(rowids)) {
      const deleted = this.policy.runGuarded(this.table, () => statement.run(rowid));
      if (deleted === 0) throw this.reject("a duplicate row with a NULL key cannot be deleted");
    }
  }

  private buildInsertSql(carried: CarriedColumns, placeholders: readonly string[], rows: number): string {
    const filled = buildFillValues(this.table, (column) => carried.columns.includes(column));
    const columns = [...carried.columns, ...filled.columns].map((column) => id(this.table.columns[column]!));
    const row = `(${[...placeholders, ...filled.sql].join(", ")})`;
    const values = Array.from({ length: rows }, () => row).join(", ");
    return `INSERT${this.orAbort} INTO ${this.name}(${columns.join(", ")}) VALUES ${values}`;
  }

  private buildUpsertSql(
    carried: CarriedColumns,
    placeholders: readonly string[],
    rows: number,
    withKey: boolean,
  ): string {
    const columns = carried.columns.filter((column) => withKey || !this.table.keyIndexes.includes(column)).map((
      column,
    ) => id(this.table.columns[column]!));
    const action = columns.length === 0
      ? "DO NOTHING"
      : `DO UPDATE SET ${columns.map((column) => `${column} = excluded.${column}`).join(", ")}`;
    return `${this.buildInsertSql(carried, placeholders, rows)} ON CONFLICT (${this.keyTerms.join(", ")}) ${action}`;
  }

  /**
   * Returns true if any equal key has identical bytes. Otherwise (NOCASE, or 1 and 1.0), updates must also write the
   * key.
   */
  private keyIsExact(key: readonly SqlValue[]): boolean {
    if (this.table.assignedKey) return true;
    return key.every((value, i) => {
      return typeof value !== "number" && typeof value !== "bigint" &&
        this.table.collations[i]!.toUpperCase() === "BINARY";
    });
  }

  private buildKeyCondition(placeholders: readonly string[]): string {
    return this.keyTerms.map((term, i) => `${term} IS ${placeholders[i]}`).join(" AND ");
  }

  /** Returns a cached statement. The cache key includes which values are text, because text has its own placeholder. */
  private statement(kind: string, values: readonly SqlValue[], sql: (placeholders: string[]) => string): Statement {
    let name = `${kind} `;
    for (const value of values) name += value instanceof SqlText ? "t" : ".";
    let statement = this.statements.get(name);
    if (statement === undefined) {
      if (this.statements.size >= MAX_CACHED_STATEMENTS) this.statements.clear();
      statement = this.db.prepare(sql(values.map((value) => placeholder(value, this.encoding))));
      this.statements.set(name, statement);
    }
    return statement;
  }

  private bind(values: readonly SqlValue[]): DriverValue[] {
    return values.map((value) => toDriver(value, this.encoding));
  }
}

function hasTextInSameColumns(a: readonly SqlValue[], b: readonly SqlValue[], indexes: readonly number[]): boolean {
  for (const index of indexes) if (a[index] instanceof SqlText !== b[index] instanceof SqlText) return false;
  return true;
}

export function isUniqueViolation(error: unknown): boolean {
  return isStatementRejected(error) && /UNIQUE constraint failed|PRIMARY KEY must be unique/.test(error.message);
}
