/** Writes replicated rows to a counted table by inserting or deleting copies until their number matches. */
import type { Database, Statement } from "../../core/database_interface.ts";
import type { SqlValue } from "../../wire/change.ts";
import { decodeCount } from "../../wire/counted_rows.ts";
import type { Table } from "../catalog/introspect.ts";
import { buildCountedRow, CopyFinder, type Tuple } from "../catalog/row_matcher.ts";
import { id } from "../driver/quote.ts";
import { placeholder, type TextEncoding, toDriver } from "../driver/values.ts";
import {
  type CarriedColumns,
  type DisplacementRules,
  isUniqueViolation,
  RowWriter,
  type WriteListener,
} from "./row_writer.ts";
import type { TriggerPolicy } from "./trigger_policy.ts";

const MAX_CACHED_INSERTS = 256;

export class CountedRowWriter extends RowWriter {
  private readonly copies: CopyFinder;
  /** By their placeholders. */
  private readonly inserts = new Map<string, Statement>();
  private readonly prepareInsert: (placeholders: string) => Statement;
  private readonly deleteCopy: (rowid: bigint) => number;
  private readonly selectLastRowid: Statement;

  constructor(
    db: Database,
    table: Table,
    policy: TriggerPolicy,
    encoding: TextEncoding,
    onWritten: WriteListener,
  ) {
    super(db, table, policy, encoding, onWritten);
    this.copies = new CopyFinder(db, table, encoding);
    const name = `main.${id(table.name)}`;
    const insert = `INSERT${table.conflictClause ? " OR ABORT" : ""} INTO ${name}(${table.key.map(id).join(", ")})`;
    this.prepareInsert = (placeholders) => db.prepare(`${insert} VALUES (${placeholders})`);
    let remove: Statement | undefined;
    this.deleteCopy = (rowid) =>
      policy.runGuarded(
        table,
        () => (remove ??= db.prepare(`DELETE FROM ${name} WHERE ${table.rowid!} = ?`)).run(rowid),
      );
    this.selectLastRowid = db.prepare("SELECT last_insert_rowid()");
  }

  override withKeys<T>(listKeys: () => readonly Tuple[], action: () => T): T {
    return this.copies.withKeys(listKeys(), action);
  }

  override read(key: Tuple): SqlValue[] | undefined {
    return this.copies.read(key);
  }

  override get supportsRuns(): boolean {
    return false;
  }

  override insertOrUpdate({ columns, valueIndexes }: CarriedColumns, values: Tuple, key: Tuple): void {
    const index = valueIndexes[columns.indexOf(0)];
    if (index !== undefined) this.setCount(key, decodeCount(values[index]));
  }

  /** Leaves every write to `insertOrUpdate`, which needs no more lookups than an update would. */
  override updateExisting(): boolean {
    return false;
  }

  override upsert(carried: CarriedColumns, values: Tuple, key: Tuple, rules: DisplacementRules): void {
    try {
      this.insertOrUpdate(carried, values, key);
    } catch (error) {
      if (!isUniqueViolation(error)) throw error;
      if (this.makeRoomFor(buildCountedRow(this.table, key, 1), rules)) this.insertOrUpdate(carried, values, key);
    }
  }

  /** Every column is part of the key, so a newer change leaves none of them unset. */
  override resetColumns(): void {}

  override remove(key: Tuple): boolean {
    return this.setCount(key, 0);
  }

  /** Returns true if the table changed. */
  private setCount(key: Tuple, count: number): boolean {
    const rowids = this.copies.findRowids(key);
    if (rowids.length === count) return false;
    while (rowids.length > count) {
      if (this.deleteCopy(rowids.pop()!) === 0) {
        throw this.reject("an application trigger prevents the row from being deleted");
      }
    }
    while (rowids.length < count) rowids.push(this.insertCopy(key));
    this.onWritten([key]);
    return true;
  }

  private insertCopy(key: Tuple): bigint {
    const placeholders = key.map((value) => placeholder(value, this.encoding)).join(", ");
    let statement = this.inserts.get(placeholders);
    if (statement === undefined) {
      if (this.inserts.size >= MAX_CACHED_INSERTS) this.inserts.clear();
      this.inserts.set(placeholders, statement = this.prepareInsert(placeholders));
    }
    if (statement.run(...key.map((value) => toDriver(value, this.encoding))) === 0) {
      throw this.reject("an application trigger prevents the row from being written");
    }
    return this.selectLastRowid.get()![0] as bigint;
  }
}
