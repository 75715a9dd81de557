/**
 * Translates changes that were made under a different key, because a migration of a table without a primary key has
 * reached only one of the two nodes. A change replaces all local rows that match it on the columns of the origin's key
 * that this node has. Each row's outcome is independent of the others, so pending rows can be skipped as usual.
 */
import type { Database } from "../../core/database_interface.ts";
import { type Change, OP_DELETE, type SqlValue, type TableShape } from "../../wire/change.ts";
import { decodeCount, isCounted } from "../../wire/counted_rows.ts";
import { canonicalKey } from "../../wire/row_key.ts";
import { typeForAffinity } from "../catalog/affinity.ts";
import type { Table } from "../catalog/introspect.ts";
import { encodeTuple, type Tuple } from "../catalog/row_matcher.ts";
import { findKeysByColumns } from "../changelog/recapture_copies.ts";
import { exactColumns, placeholder, readExact, type TextEncoding, toDriver } from "../driver/values.ts";
import { fillValueSql } from "../metadata/schema_history.ts";
import type { CarriedColumns } from "./row_writer.ts";

export class KeyTranslator {
  /** The local columns of a translated upsert, in the order of its values. They include the local key. */
  readonly columns: readonly number[];
  /** The local columns on which rows are matched. */
  private readonly matched: readonly number[];
  private readonly valueIndexes: ReadonlyMap<number, number>;
  /** The values of a counted table's columns that the origin lacks. */
  private readonly fills = new Map<number, SqlValue>();

  /** Must be called outside a transaction. */
  constructor(
    private readonly db: Database,
    private readonly table: Table,
    private readonly origin: TableShape,
    carried: CarriedColumns,
    private readonly encoding: TextEncoding,
  ) {
    this.valueIndexes = new Map(carried.columns.map((column, i) => [column, carried.valueIndexes[i]!]));
    this.matched = carried.columns.filter((column) => origin.key.includes(this.valueIndexes.get(column)!));
    this.columns = isCounted(table) ? table.columns.map((_, column) => column) : carried.columns;
    for (const column of table.keyIndexes.filter((column) => !this.valueIndexes.has(column))) {
      this.fills.set(column, this.evaluate(column, fillValueSql(table, table.columns[column]!), []));
    }
  }

  /** Returns the local key of a changed row. A value is NULL if a delete does not contain it. */
  extractKey(change: Change): SqlValue[] {
    return this.table.keyIndexes.map((column) => this.readValue(change, column));
  }

  /** Returns equivalent changes under the local key. Call this in the transaction that applies them. */
  translate(changes: readonly Change[]): Change[] {
    const { db, table, matched, encoding } = this;
    const tuples = changes.map((change) => matched.map((column) => this.readValue(change, column)));
    const found = findKeysByColumns(db, table, matched.map((column) => table.columns[column]!), tuples, encoding);
    const encodeKey = (key: Tuple) => canonicalKey(key, table.collations);
    // The tuple that each row matches after the changes so far.
    const current = new Map([...found].flatMap(([tuple, keys]) => keys.map((key) => [encodeKey(key), tuple])));
    return changes.flatMap((change, index) => {
      const tuple = encodeTuple(tuples[index]!);
      const key = this.extractKey(change);
      const isUpsert = change.op !== OP_DELETE;
      const deleted = found.get(tuple)!.filter((other) => {
        const name = encodeKey(other);
        return current.get(name) === tuple && current.delete(name) && !(isUpsert && name === encodeKey(key));
      });
      const deletes = deleted.map((values): Change => ({ ...change, op: OP_DELETE, values }));
      found.set(tuple, isUpsert ? [key] : []);
      if (!isUpsert) return deletes;
      current.set(encodeKey(key), tuple);
      return [...deletes, { ...change, values: this.columns.map((column) => this.readValue(change, column)) }];
    });
  }

  /** Returns a change's value for a local column, as that column would store it. */
  private readValue({ op, values }: Change, column: number): SqlValue {
    const { origin, table } = this;
    if (column === 0 && isCounted(table)) return BigInt(isCounted(origin) ? decodeCount(values[0]) : 1);
    const index = this.valueIndexes.get(column);
    if (index === undefined) return this.fills.get(column) ?? null;
    const value = values[op === OP_DELETE ? origin.key.indexOf(index) : index] ?? null;
    if (origin.affinities[index]!.endsWith(table.affinities[column]!)) return value;
    return this.evaluate(column, placeholder(value, this.encoding), [value]);
  }

  /** Evaluates an expression under a column's affinity. */
  private evaluate(column: number, sql: string, values: Tuple): SqlValue {
    const { db, encoding } = this;
    const type = typeForAffinity(this.table.affinities[column]!);
    const name = `temp.marmot_as_${type}`;
    db.exec(`CREATE TABLE IF NOT EXISTS ${name}(v ${type})`);
    db.prepare(`REPLACE INTO ${name}(rowid, v) VALUES (1, ${sql})`)
      .run(...values.map((value) => toDriver(value, encoding)));
    return readExact(db.prepare(`SELECT ${exactColumns(["v"])} FROM ${name}`).get()!, 0, 1, encoding)[0]!;
  }
}
