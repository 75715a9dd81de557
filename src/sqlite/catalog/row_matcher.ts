/**
 * Finds the rows that have given values, for many values in one scan. SQLite discards most other rows, through an index
 * if there is one. The remaining rows are compared exactly.
 */
import type { Database, DriverValue, Row } from "../../core/database_interface.ts";
import type { SqlValue } from "../../wire/change.ts";
import { EXACT_COLLATION } from "../../wire/counted_rows.ts";
import { canonicalKey } from "../../wire/row_key.ts";
import { fold, id } from "../driver/quote.ts";
import { exactColumns, placeholder, readExact, type TextEncoding, toDriver } from "../driver/values.ts";
import type { Table } from "./introspect.ts";

/** A scan's filter has one parameter per distinct value of each column that it tests. SQLite allows 32,766. */
const MAX_PARAMETERS = 32_000;
export const TUPLES_PER_SCAN = 30_000;
const MAX_FILTER_COLUMNS = 6;
/** With an index on several filtered columns, SQLite searches for every combination of their values. */
const MAX_INDEX_SEARCHES = TUPLES_PER_SCAN;

export type Tuple = readonly SqlValue[];

/** Result columns for the table aliased `t`, and their number. */
interface ResultColumns {
  readonly sql: string;
  readonly width: number;
}

/** Returns a string that is equal for tuples whose values have the same storage classes and contents. */
export function encodeTuple(tuple: Tuple): string {
  return canonicalKey(tuple, tuple.map(() => EXACT_COLLATION));
}

export class RowMatcher {
  private indexed: ReadonlySet<string> | undefined;

  /** @param columns The columns to compare, in the order of a tuple's values. */
  constructor(
    private readonly db: Database,
    private readonly table: string,
    private readonly columns: readonly string[],
    private readonly encoding: TextEncoding,
  ) {}

  /** Returns the rows that match each tuple, by `encodeTuple`. Every tuple has an entry. */
  find(tuples: readonly Tuple[], select: ResultColumns): Map<string, Row[]> {
    return this.findDistinct(new Map(tuples.map((tuple) => [encodeTuple(tuple), tuple])), select);
  }

  /** Like `find`, for tuples that are already keyed by `encodeTuple`. `where` is an additional condition. */
  findDistinct(tuples: ReadonlyMap<string, Tuple>, select: ResultColumns, where = "1"): Map<string, Row[]> {
    const distinct = [...tuples];
    const compared = exactColumns(this.columns.map((column) => `t.${id(column)}`));
    const found = new Map<string, Row[]>();
    for (let from = 0; from < distinct.length; from += TUPLES_PER_SCAN) {
      const batch = distinct.slice(from, from + TUPLES_PER_SCAN);
      const matches = new Map(batch.map(([name]): [string, Row[]] => [name, []]));
      const { sql, values } = this.buildFilter(batch.map(([, tuple]) => tuple));
      const query = `SELECT ${select.sql}, ${compared} FROM main.${id(this.table)} AS t WHERE ${where} AND ${sql}`;
      for (const row of this.db.prepare(query).iterate(...values)) {
        const name = encodeTuple(readExact(row, select.width, this.columns.length, this.encoding));
        matches.get(name)?.push(row.slice(0, select.width));
      }
      for (const [name, rows] of matches) found.set(name, rows);
    }
    return found;
  }

  /** Builds a condition on the indexed and the most selective columns that every matching row satisfies. */
  private buildFilter(tuples: readonly Tuple[]): { sql: string; values: DriverValue[] } {
    const indexed = this.indexed ??= this.readIndexedColumns();
    const ranked = this.columns.map((column, index) => {
      const list = listDistinctValues(tuples, index);
      return { column, list, rank: list.length + (indexed.has(fold(column)) ? TUPLES_PER_SCAN : 0) };
    }).sort((a, b) => b.rank - a.rank);
    const lists: typeof ranked = [];
    let parameters = 0;
    for (const candidate of ranked) {
      if (lists.length === MAX_FILTER_COLUMNS || parameters + candidate.list.length > MAX_PARAMETERS) continue;
      lists.push(candidate);
      parameters += candidate.list.length;
    }
    const values: DriverValue[] = [];
    let searches = 1;
    const terms = lists.map(({ column, list }) => {
      searches *= list.length;
      // A unary plus keeps SQLite from using an index for this column.
      const term = `${searches > MAX_INDEX_SEARCHES ? "+" : ""}t.${id(column)} COLLATE BINARY`;
      const present = list.filter((value) => value !== null);
      values.push(...present.map((value) => toDriver(value, this.encoding)));
      const isListed = `${term} IN (${present.map((value) => placeholder(value, this.encoding)).join(", ")})`;
      return present.length < list.length ? `(${isListed} OR ${term} IS NULL)` : isListed;
    });
    return { sql: terms.join(" AND "), values };
  }

  private readIndexedColumns(): Set<string> {
    return new Set(listIndexedColumns(this.db, this.table).map(fold));
  }
}

function listDistinctValues(tuples: readonly Tuple[], index: number): SqlValue[] {
  const distinct = new Map<unknown, SqlValue>();
  for (const { [index]: value } of tuples) {
    distinct.set(typeof value === "object" ? encodeTuple([value]) : value, value!);
  }
  return [...distinct.values()];
}

/** Returns the columns by which an index can find rows with exact values. */
export function listIndexedColumns(db: Database, table: string): string[] {
  return db.prepare(
    `SELECT x.name FROM pragma_index_list(?, 'main') AS i, pragma_index_xinfo(i.name, 'main') AS x
    WHERE NOT i.partial AND x.seqno = 0 AND x.name NOTNULL AND upper(x.coll) = 'BINARY'`,
  ).all(table).map(([name]) => String(name));
}

/** Finds the copies of rows in a counted table. */
export class CopyFinder {
  private readonly matcher: RowMatcher;
  private prefetched: Map<string, bigint[]> | undefined;

  constructor(db: Database, private readonly table: Table, encoding: TextEncoding) {
    this.matcher = new RowMatcher(db, table.name, table.key, encoding);
  }

  /** Runs `action`, in which these keys are found without further scans. The rows must not be written by others. */
  withKeys<T>(keys: readonly Tuple[], action: () => T): T {
    if (this.prefetched !== undefined) return action();
    this.prefetched = this.search(keys);
    try {
      return action();
    } finally {
      this.prefetched = undefined;
    }
  }

  /** Returns the rowids of a row's copies. A caller that adds or deletes copies must update the array. */
  findRowids(key: Tuple): bigint[] {
    const name = encodeTuple(key);
    return this.prefetched?.get(name) ?? this.search([key]).get(name)!;
  }

  /** Returns a row with its count, in table column order, or undefined if it has no copies. */
  read(key: Tuple): SqlValue[] | undefined {
    const count = this.findRowids(key).length;
    return count === 0 ? undefined : buildCountedRow(this.table, key, count);
  }

  private search(keys: readonly Tuple[]): Map<string, bigint[]> {
    const found = this.matcher.find(keys, { sql: `t.${this.table.rowid!}`, width: 1 });
    return new Map([...found].map(([name, rows]) => [name, rows.map(([rowid]) => rowid as bigint)]));
  }
}

/** Arranges a counted table's key and count in table column order. */
export function buildCountedRow({ keyIndexes }: Table, key: Tuple, count: number): SqlValue[] {
  const row: SqlValue[] = [BigInt(count), ...key];
  keyIndexes.forEach((column, i) => row[column] = key[i]!);
  return row;
}
