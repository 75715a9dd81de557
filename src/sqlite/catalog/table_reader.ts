/** Reads a table's rows in batches, either in full or by key range, and looks up single rows by key. */
import type { Database, DriverValue, Row, Statement } from "../../core/database_interface.ts";
import { getOrCreate } from "../../core/maps.ts";
import { sum } from "../../core/numbers.ts";
import { estimateBytes, type SqlValue } from "../../wire/change.ts";
import { id, LIMIT } from "../driver/quote.ts";
import type { Table } from "./introspect.ts";
import { exactColumns, placeholder, readExact, type TextEncoding, toDriver } from "../driver/values.ts";
import { isCounted } from "../../wire/counted_rows.ts";
import { CountedReader, readSortedKeys } from "./counted_reader.ts";
import { CopyFinder } from "./row_matcher.ts";
import { hasLittleMemory } from "../../runtime/memory_limit.ts";
import { collectBuffers } from "../../runtime/buffer_collector.ts";

/** The size of the first batch. Later batches aim for TARGET_BATCH_BYTES, because one row can be several megabytes. */
const FIRST_BATCH_ROWS = 20;
export const TARGET_BATCH_BYTES = 1024 * 1024;

/** A range of rows in primary key order, which is the same on all nodes. */
export interface KeyRange {
  /** The exclusive lower bound, or undefined to start at the first row. */
  readonly after: readonly SqlValue[] | undefined;
  /** The inclusive upper bound, or undefined to continue to the last row. */
  readonly upTo: readonly SqlValue[] | undefined;
}

export class TableReader {
  private readonly selectList: string;
  /**
   * Separate statements for the first and later batches. A combined condition would make SQLite scan from the start of
   * the table every time.
   */
  private readonly byRowid: { readonly first: Statement; readonly next: Statement } | undefined;
  private readonly counted: CountedReader | undefined;
  private rows = FIRST_BATCH_ROWS;
  /** The position of the last row read: its rowid, or its key when reading in key order. */
  private rowid: bigint | undefined;
  private key: readonly SqlValue[] | undefined;

  /**
   * @param range If omitted, the whole table is read in an unspecified order.
   * @param maxValueBytes A longer value outside the key is read as NULL, without loading it.
   */
  constructor(
    private readonly db: Database,
    readonly table: Table,
    private readonly encoding: TextEncoding,
    private readonly range?: KeyRange,
    maxValueBytes?: number,
  ) {
    this.selectList = exactColumns(table.columns.map((column) => {
      const value = `t.${id(column)}`;
      const isLimited = maxValueBytes !== undefined && !table.key.includes(column);
      return isLimited ? `iif(octet_length(${value}) > ${maxValueBytes}, NULL, ${value})` : value;
    }));
    this.key = range?.after;
    if (isCounted(table)) this.counted = new CountedReader(db, table, encoding, range);
    if (table.rowid === undefined || range !== undefined || isCounted(table)) return;
    const rowid = `t.${id(table.rowid)}`;
    const select = (where: string) =>
      db.prepare(
        `SELECT ${rowid}, ${this.selectList} FROM main.${id(table.name)} AS t ${where} ORDER BY ${rowid} ${LIMIT}`,
      );
    this.byRowid = { first: select(""), next: select(`WHERE ${rowid} > ?`) };
  }

  /** Returns up to `limit` more rows with values in table column order, or an empty array at the end. */
  next(limit: number): SqlValue[][] {
    if (this.counted !== undefined) return this.counted.next(limit);
    if (this.byRowid === undefined) return this.readByKey(limit);
    const count = Math.min(limit, this.rows);
    const rows = this.readByRowid(this.byRowid, count);
    const bytes = sum(rows.map((row) => estimateBytes(row)));
    if (hasLittleMemory()) collectBuffers(bytes);
    const rowsWithinTarget = Math.floor(count * TARGET_BATCH_BYTES / (bytes + 1));
    this.rows = Math.max(1, Math.min(rowsWithinTarget, 2 * count));
    return rows;
  }

  private readByRowid({ first, next }: { first: Statement; next: Statement }, limit: number): SqlValue[][] {
    const rows = this.rowid === undefined ? first.all(BigInt(limit)) : next.all(this.rowid, BigInt(limit));
    if (rows.length > 0) this.rowid = rows.at(-1)![0] as bigint;
    return rows.map((row) => this.decodeRow(row, 1));
  }

  private readByKey(limit: number): SqlValue[][] {
    const rows: SqlValue[][] = [];
    let bytes = 0;
    for (const row of this.iterateAfter(this.key, limit)) {
      rows.push(row);
      bytes += estimateBytes(row);
      if (rows.length === limit || bytes >= TARGET_BATCH_BYTES) break;
    }
    if (hasLittleMemory()) collectBuffers(bytes);
    if (rows.length > 0) this.key = this.table.keyIndexes.map((column) => rows.at(-1)![column]!);
    return rows;
  }

  /**
   * Yields the rows after `key` one at a time, because a batch of twenty 30 MB rows would need a gigabyte of memory.
   */
  private *iterateAfter(key: readonly SqlValue[] | undefined, limit: number): Generator<SqlValue[]> {
    const { db, table, encoding, range } = this;
    const beyond = beyondCondition(table, range?.upTo, encoding);
    for (const after of indexRangesAfter(table, key, encoding)) {
      const statement = db.prepare(
        `SELECT ${beyond.sql}, ${this.selectList} ${orderedFromClause(table, after)} LIMIT ${limit}`,
      );
      for (const row of statement.iterate(...beyond.values, ...after.values)) {
        if (Number(row[0]) !== 0) return;
        yield this.decodeRow(row, 1);
      }
    }
  }

  private decodeRow(row: Row, offset: number): SqlValue[] {
    return readExact(row, offset, this.table.columns.length, this.encoding);
  }
}

/** Returns the key `count` rows past `after` or the start of the table, or undefined if there are too few rows. */
export function findKeyAtOffset(
  db: Database,
  table: Table,
  encoding: TextEncoding,
  { after, count }: { readonly after: readonly SqlValue[] | undefined; readonly count: number },
): SqlValue[] | undefined {
  if (isCounted(table)) {
    return [...readSortedKeys(db, table, encoding, [after, undefined], `LIMIT 1 OFFSET ${count - 1}`)][0];
  }
  const key = exactColumns(table.key.map((column) => `t.${id(column)}`));
  let remaining = count;
  for (const range of indexRangesAfter(table, after, encoding)) {
    const rows = orderedFromClause(table, range);
    const row = db.prepare(`SELECT ${key} ${rows} LIMIT 1 OFFSET ${remaining - 1}`).get(...range.values);
    if (row !== undefined) return readExact(row, 0, table.key.length, encoding);
    remaining -= Number(
      db.prepare(`SELECT count(*) FROM (SELECT 1 ${rows} LIMIT ${remaining})`).get(...range.values)![0],
    );
  }
  return undefined;
}

function keyTerms({ key, keyCollates }: Table): string[] {
  return key.map((column, i) => `t.${id(column)}${keyCollates[i]!}`);
}

interface Condition {
  readonly sql: string;
  readonly values: readonly DriverValue[];
}

export function orderedFromClause(table: Table, { sql }: Condition): string {
  return `FROM main.${id(table.name)} AS t ${sql && `WHERE ${sql}`} ORDER BY ${keyTerms(table).join(", ")}`;
}

/**
 * Returns conditions that together select the rows after `key`, or all rows, in key order. Each condition is an index
 * range. If the key contains NULL, no single condition is, and SQLite would scan from the start of the table every
 * time.
 */
export function indexRangesAfter(
  table: Table,
  key: readonly SqlValue[] | undefined,
  encoding: TextEncoding,
): Condition[] {
  if (key === undefined) return [{ sql: "", values: [] }];
  if (!key.includes(null)) return [afterKeyCondition(table, key, encoding)];
  const terms = keyTerms(table);
  const placeholders = key.map((value) => placeholder(value, encoding));
  const ranges = terms.map((term, i): Condition => {
    const same = terms.slice(0, i).map((other, at) =>
      key[at] === null ? `${other} IS NULL` : `${other} = ${placeholders[at]}`
    );
    // SQLite does not use IS NOT NULL as an index range.
    const minValue = table.affinities[table.keyIndexes[i]!] === "T" ? "''" : "-9e999";
    const isGreater = key[i] === null ? `${term} >= ${minValue}` : `${term} > ${placeholders[i]}`;
    const bound = key.slice(0, i + 1).filter((value) => value !== null).map((value) => toDriver(value, encoding));
    return { sql: [...same, isGreater].join(" AND "), values: bound };
  });
  return ranges.reverse();
}

/** Returns a condition that is 1 for rows after an inclusive upper bound, and 0 for all others. */
export function beyondCondition(table: Table, upTo: KeyRange["upTo"], encoding: TextEncoding): Condition {
  if (upTo === undefined) return { sql: "0", values: [] };
  const { sql, values } = afterKeyCondition(table, upTo, encoding);
  return { sql: `coalesce(${sql}, 0)`, values };
}

/** Returns a condition that is true for rows after `key`. It may be NULL for an earlier row whose key contains NULL. */
function afterKeyCondition(table: Table, key: readonly SqlValue[], encoding: TextEncoding): Condition {
  const terms = keyTerms(table);
  const placeholders = key.map((value) => placeholder(value, encoding));
  const bound = key.map((value) => toDriver(value, encoding));
  if (!key.includes(null)) {
    // SQLite uses no index for a row value whose columns have COLLATE clauses.
    const columns = table.key.map((column) => `t.${id(column)}`);
    const collated = placeholders.map((sql, i) => sql + table.keyCollates[i]!);
    return { sql: `(${columns.join(", ")}) > (${collated.join(", ")})`, values: bound };
  }
  // NULL sorts first, but `> NULL` is never true.
  const cases = terms.map((term, i) => {
    const same = terms.slice(0, i).map((other, at) => `${other} IS ${placeholders[at]}`);
    const isGreater = key[i] === null
      ? `${term} IS NOT NULL AND ${placeholders[i]} IS NULL`
      : `${term} > ${placeholders[i]}`;
    return `(${[...same, isGreater].join(" AND ")})`;
  });
  return { sql: `(${cases.join(" OR ")})`, values: terms.flatMap((_, i) => bound.slice(0, i + 1)) };
}

/** Looks up rows by primary key. */
export class RowFinder {
  private readonly statements = new Map<string, Statement>();
  private readonly copies: CopyFinder | undefined;

  constructor(private readonly db: Database, readonly table: Table, private readonly encoding: TextEncoding) {
    if (isCounted(table)) this.copies = new CopyFinder(db, table, encoding);
  }

  /** Runs `action`, which reads the listed keys. A counted table is then scanned once instead of once per key. */
  withKeys<T>(listKeys: () => readonly (readonly SqlValue[])[], action: () => T): T {
    return this.copies === undefined ? action() : this.copies.withKeys(listKeys(), action);
  }

  /** Returns the row's values in table column order, or undefined if the row does not exist. */
  read(key: readonly SqlValue[]): SqlValue[] | undefined {
    if (this.copies !== undefined) return this.copies.read(key);
    const row = this.select(key, "values", exactColumns);
    return row === undefined ? undefined : readExact(row, 0, this.table.columns.length, this.encoding);
  }

  /** Returns about the size of the row's values without loading them, or undefined if the row does not exist. */
  measure(key: readonly SqlValue[]): number | undefined {
    if (this.copies !== undefined) return this.copies.read(key) && estimateBytes(key);
    const sizes = this.select(key, "sizes", (columns) => columns.map((column) => `octet_length(${column})`).join(", "));
    return sizes && sum(sizes.map(Number));
  }

  private select(key: readonly SqlValue[], kind: string, buildList: (columns: string[]) => string): Row | undefined {
    const { name, columns, key: names, keyCollates } = this.table;
    const placeholders = key.map((value) => placeholder(value, this.encoding));
    const statement = getOrCreate(this.statements, kind + placeholders.join(), () => {
      const terms = names.map((column, i) => `${id(column)}${keyCollates[i]!} IS ${placeholders[i]}`).join(" AND ");
      const selectList = buildList(columns.map((column) => `t.${id(column)}`));
      return this.db.prepare(`SELECT ${selectList} FROM main.${id(name)} AS t WHERE ${terms}`);
    });
    return statement.get(...key.map((value) => toDriver(value, this.encoding)));
  }
}

/** Returns the values that a new row would get in the listed columns. */
export function evaluateDefaults(
  db: Database,
  { defaults }: Table,
  columns: readonly number[],
  encoding: TextEncoding,
): SqlValue[] {
  const row = db.prepare(`SELECT ${exactColumns(columns.map((column) => `(${defaults[column]})`))}`).get()!;
  return readExact(row, 0, columns.length, encoding);
}
