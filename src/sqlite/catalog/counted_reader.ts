/**
 * Reads the distinct rows of a counted table with their counts, in an order that is the same on all nodes. No index
 * provides that order, so each page costs a table scan, and pages are large.
 */
import type { Database, DriverValue } from "../../core/database_interface.ts";
import { estimateBytes, type SqlValue } from "../../wire/change.ts";
import { id } from "../driver/quote.ts";
import { exactColumns, placeholder, readExact, type TextEncoding, toDriver } from "../driver/values.ts";
import type { Table } from "./introspect.ts";
import { buildCountedRow, CopyFinder, encodeTuple, type Tuple } from "./row_matcher.ts";

const FULL_SCAN_PAGE_ROWS = 20_000;
/** Slightly more than the largest chunk of a verification. */
const RANGE_PAGE_ROWS = 2_500;
const MAX_PAGE_BYTES = 16 * 1024 * 1024;

export class CountedReader {
  private page: SqlValue[][] = [];
  private after: Tuple | undefined;
  private isExhausted = false;

  /** @param range The exclusive lower and the inclusive upper bound. If omitted, the whole table is read. */
  constructor(
    private readonly db: Database,
    private readonly table: Table,
    private readonly encoding: TextEncoding,
    private readonly range?: { readonly after: Tuple | undefined; readonly upTo: Tuple | undefined },
  ) {
    this.after = range?.after;
  }

  /** Returns up to `limit` more rows in table column order, or an empty array at the end. */
  next(limit: number): SqlValue[][] {
    if (this.page.length === 0 && !this.isExhausted) this.readPage();
    return this.page.splice(0, limit);
  }

  private readPage(): void {
    const { db, table, encoding, range } = this;
    const limit = range === undefined ? FULL_SCAN_PAGE_ROWS : RANGE_PAGE_ROWS;
    const groups: { readonly key: Tuple; readonly name: string; count: number }[] = [];
    let [rows, bytes] = [0, 0];
    for (const key of readSortedKeys(db, table, encoding, [this.after, range?.upTo], `LIMIT ${limit}`)) {
      const name = encodeTuple(key);
      if (groups.at(-1)?.name === name) groups.at(-1)!.count++;
      else groups.push({ key, name, count: 1 });
      rows++;
      if ((bytes += estimateBytes(key)) >= MAX_PAGE_BYTES) break;
    }
    const isExhausted = rows < limit && bytes < MAX_PAGE_BYTES;
    const last = groups.at(-1);
    // The page may end between two copies of a row.
    if (!isExhausted) {
      last!.count = Math.max(last!.count, new CopyFinder(db, table, encoding).findRowids(last!.key).length);
    }
    this.page = groups.map(({ key, count }) => buildCountedRow(table, key, count));
    [this.after, this.isExhausted] = [last?.key, isExhausted];
  }
}

/** Yields the key of every copy above the first bound and up to the second, in the order of CountedReader. */
export function* readSortedKeys(
  db: Database,
  table: Table,
  encoding: TextEncoding,
  bounds: readonly [after: Tuple | undefined, upTo: Tuple | undefined],
  limitClause: string,
): Generator<SqlValue[]> {
  // These terms are never NULL, have no collation or affinity, and distinguish storage classes.
  const sortTerms = (values: readonly string[]) => values.map((sql) => `ifnull(${sql}, 0), typeof(${sql})`).join(", ");
  const columns = table.key.map((column) => `t.${id(column)}`);
  const values: DriverValue[] = [];
  const conditions = bounds.map((key, i) => {
    if (key === undefined) return "1";
    values.push(...key.flatMap((value) => [toDriver(value, encoding), toDriver(value, encoding)]));
    const bound = sortTerms(key.map((value) => placeholder(value, encoding)));
    return `(${sortTerms(columns)}) ${i === 0 ? ">" : "<="} (${bound})`;
  });
  const sql = `SELECT ${exactColumns(columns)} FROM main.${id(table.name)} AS t WHERE ${conditions.join(" AND ")}
    ORDER BY ${sortTerms(columns)} ${limitClause}`;
  for (const row of db.prepare(sql).iterate(...values)) yield readExact(row, 0, columns.length, encoding);
}
