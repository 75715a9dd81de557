/** Reads a table's rows in batches, either in full or by key range, and looks up single rows by key. */
import type { Database, DriverValue, Row, Statement } from "../../core/database_interface.ts";
import { bytesOf, type SqlValue } from "../../wire/change.ts";
import { id, LIMIT } from "../driver/quote.ts";
import type { Table } from "./introspect.ts";
import { exactColumns, placeholder, readExact, type TextEncoding, toDriver } from "../driver/values.ts";

/** The size of the first batch. Later batches aim for TARGET_BATCH_BYTES, because one row can be several megabytes. */
const FIRST_ROWS = 20;
const READ_BYTES = 1024 * 1024;

/** A range of rows in primary key order, which is the same on all nodes. */
export interface KeyRange {
  /** The exclusive lower bound, or undefined to start at the first row. */
  readonly after: readonly SqlValue[] | undefined;
  /** The inclusive upper bound, or undefined to continue to the last row. */
  readonly upTo: readonly SqlValue[] | undefined;
}

export class TableReader {
  private readonly all: string;
  /**
   * Separate statements for the first and later batches. A combined condition would make SQLite scan from the start of
   * the table every time.
   */
  private readonly byRowid: { readonly first: Statement; readonly next: Statement } | undefined;
  private rows = FIRST_ROWS;
  /** The position of the last row read: its rowid, or its key when reading in key order. */
  private rowid: bigint | undefined;
  private key: readonly SqlValue[] | undefined;

  /** @param range If omitted, the whole table is read in an unspecified order. */
  constructor(
    private readonly db: Database,
    readonly table: Table,
    private readonly encoding: TextEncoding,
    private readonly range?: KeyRange,
  ) {
    this.all = exactColumns(table.columns.map((column) => `t.${id(column)}`));
    this.key = range?.after;
    if (table.rowid === undefined || range !== undefined) return;
    const rowid = `t.${id(table.rowid)}`;
    const select = (where: string) =>
      db.prepare(`SELECT ${rowid}, ${this.all} FROM main.${id(table.name)} AS t ${where} ORDER BY ${rowid} ${LIMIT}`);
    this.byRowid = { first: select(""), next: select(`WHERE ${rowid} > ?`) };
  }

  /** Returns up to `limit` more rows with values in table column order, or an empty array at the end. */
  next(limit: number): SqlValue[][] {
    if (this.byRowid === undefined) return this.afterKey(limit);
    const count = Math.min(limit, this.rows);
    const rows = this.afterRowid(this.byRowid, count);
    const bytes = rows.reduce((sum, row) => sum + bytesOf(row), 0);
    const fitting = Math.floor(count * READ_BYTES / (bytes + 1));
    this.rows = Math.max(1, Math.min(fitting, 2 * count));
    return rows;
  }

  private afterRowid({ first, next }: { first: Statement; next: Statement }, limit: number): SqlValue[][] {
    const rows = this.rowid === undefined ? first.all(BigInt(limit)) : next.all(this.rowid, BigInt(limit));
    if (rows.length > 0) this.rowid = rows.at(-1)![0] as bigint;
    return rows.map((row) => this.read(row, 1));
  }

  private afterKey(limit: number): SqlValue[][] {
    const rows: SqlValue[][] = [];
    let bytes = 0;
    for (const row of this.rowsBehind(this.key, limit)) {
      rows.push(row);
      bytes += bytesOf(row);
      if (rows.length === limit || bytes >= READ_BYTES) break;
    }
    if (rows.length > 0) this.key = this.table.keyIndexes.map((column) => rows.at(-1)![column]!);
    return rows;
  }

  /**
   * Yields the rows after `key` one at a time, because a batch of twenty 30 MB rows would need a gigabyte of memory.
   */
  private *rowsBehind(key: readonly SqlValue[] | undefined, limit: number): Generator<SqlValue[]> {
    const { db, table, encoding, range } = this;
    const end = range?.upTo && behind(table, range.upTo, encoding);
    const isBeyond = end === undefined ? "0" : `coalesce(${end.sql}, 0)`;
    for (const after of rangesBehind(table, key, encoding)) {
      const statement = db.prepare(`SELECT ${isBeyond}, ${this.all} ${from(table, after)} LIMIT ${limit}`);
      for (const row of statement.iterate(...end?.values ?? [], ...after.values)) {
        if (Number(row[0]) !== 0) return;
        yield this.read(row, 1);
      }
    }
  }

  private read(row: Row, offset: number): SqlValue[] {
    return readExact(row, offset, this.table.columns.length, this.encoding);
  }
}

/** Returns the key `count` rows past `after` or the start of the table, or undefined if there are too few rows. */
export function keyBehind(
  db: Database,
  table: Table,
  encoding: TextEncoding,
  { after, count }: { readonly after: readonly SqlValue[] | undefined; readonly count: number },
): SqlValue[] | undefined {
  const key = exactColumns(table.key.map((column) => `t.${id(column)}`));
  let left = count;
  for (const range of rangesBehind(table, after, encoding)) {
    const rows = from(table, range);
    const row = db.prepare(`SELECT ${key} ${rows} LIMIT 1 OFFSET ${left - 1}`).get(...range.values);
    if (row !== undefined) return readExact(row, 0, table.key.length, encoding);
    left -= Number(db.prepare(`SELECT count(*) FROM (SELECT 1 ${rows} LIMIT ${left})`).get(...range.values)![0]);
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

function from(table: Table, { sql }: Condition): string {
  return `FROM main.${id(table.name)} AS t ${sql && `WHERE ${sql}`} ORDER BY ${keyTerms(table).join(", ")}`;
}

/**
 * Returns conditions that together select the rows after `key`, or all rows, in key order. Each condition is an index
 * range. If the key contains NULL, no single condition is, and SQLite would scan from the start of the table every
 * time.
 */
function rangesBehind(table: Table, key: readonly SqlValue[] | undefined, encoding: TextEncoding): Condition[] {
  if (key === undefined) return [{ sql: "", values: [] }];
  if (!key.includes(null)) return [behind(table, key, encoding)];
  const terms = keyTerms(table);
  const marks = key.map((value) => placeholder(value, encoding));
  const ranges = terms.map((term, i): Condition => {
    const same = terms.slice(0, i).map((other, at) =>
      key[at] === null ? `${other} IS NULL` : `${other} = ${marks[at]}`
    );
    // SQLite does not use IS NOT NULL as an index range.
    const least = table.affinities[table.keyIndexes[i]!] === "T" ? "''" : "-9e999";
    const isGreater = key[i] === null ? `${term} >= ${least}` : `${term} > ${marks[i]}`;
    const bound = key.slice(0, i + 1).filter((value) => value !== null).map((value) => toDriver(value, encoding));
    return { sql: [...same, isGreater].join(" AND "), values: bound };
  });
  return ranges.reverse();
}

/** Returns a condition that is true for rows after `key`. It may be NULL for an earlier row whose key contains NULL. */
function behind(table: Table, key: readonly SqlValue[], encoding: TextEncoding): Condition {
  const terms = keyTerms(table);
  const marks = key.map((value) => placeholder(value, encoding));
  const bound = key.map((value) => toDriver(value, encoding));
  if (!key.includes(null)) return { sql: `(${terms.join(", ")}) > (${marks.join(", ")})`, values: bound };
  // NULL sorts first, but `> NULL` is never true.
  const cases = terms.map((term, i) => {
    const same = terms.slice(0, i).map((other, at) => `${other} IS ${marks[at]}`);
    const isGreater = key[i] === null ? `${term} IS NOT NULL AND ${marks[i]} IS NULL` : `${term} > ${marks[i]}`;
    return `(${[...same, isGreater].join(" AND ")})`;
  });
  return { sql: `(${cases.join(" OR ")})`, values: terms.flatMap((_, i) => bound.slice(0, i + 1)) };
}

/** Looks up rows by primary key. */
export class RowFinder {
  private readonly statements = new Map<string, Statement>();

  constructor(private readonly db: Database, readonly table: Table, private readonly encoding: TextEncoding) {}

  /** Returns the row's values in table column order, or undefined if the row does not exist. */
  read(key: readonly SqlValue[]): SqlValue[] | undefined {
    const { name, columns, key: names, keyCollates } = this.table;
    const marks = key.map((value) => placeholder(value, this.encoding));
    let statement = this.statements.get(marks.join());
    if (statement === undefined) {
      const terms = names.map((column, i) => `${id(column)}${keyCollates[i]!} IS ${marks[i]}`).join(" AND ");
      const all = exactColumns(columns.map((column) => `t.${id(column)}`));
      statement = this.db.prepare(`SELECT ${all} FROM main.${id(name)} AS t WHERE ${terms}`);
      this.statements.set(marks.join(), statement);
    }
    const row = statement.get(...key.map((value) => toDriver(value, this.encoding)));
    return row === undefined ? undefined : readExact(row, 0, columns.length, this.encoding);
  }
}
