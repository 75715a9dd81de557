/** Logs rows of a counted table again, so that their current counts are published. */
import type { Database } from "../../core/database_interface.ts";
import { OP_DELETE, OP_UPDATE } from "../../wire/change.ts";
import type { Table } from "../catalog/introspect.ts";
import { buildCountedRow, CopyFinder, encodeTuple, RowMatcher, type Tuple } from "../catalog/row_matcher.ts";
import { id } from "../driver/quote.ts";
import { exactColumns, maskCount, placeholder, readExact, type TextEncoding, toDriver } from "../driver/values.ts";
import { IS_ENTRY, logName, valueColumn } from "./triggers.ts";

/** Logs an update for each key that has copies, and a delete for each key that has none. */
export function recaptureCopies(db: Database, table: Table, keys: readonly Tuple[], encoding: TextEncoding): void {
  const copies = new CopyFinder(db, table, encoding);
  const into = `INSERT INTO ${id(logName(table.name))}(op, ${table.columns.map(valueColumn).map(id).join(", ")})`;
  copies.withKeys(keys, () => {
    for (const key of new Map(keys.map((key) => [encodeTuple(key), key])).values()) {
      const count = copies.findRowids(key).length;
      const row = buildCountedRow(table, key, count);
      db.prepare(`${into} VALUES (?, ${row.map((value) => placeholder(value, encoding)).join(", ")})`)
        .run(BigInt(count > 0 ? OP_UPDATE : OP_DELETE), ...row.map((value) => toDriver(value, encoding)));
    }
  });
}

/**
 * Logs the rows of the entries after `since` again.
 * @param unknown Columns whose values the entries did not record. Rows that match on all others are logged too.
 */
export function recaptureLoggedCopies(
  db: Database,
  table: Table,
  since: number,
  unknown: readonly string[] = [],
): void {
  const encoding = String(db.prepare("PRAGMA main.encoding").get()![0]) as TextEncoding;
  const logged = exactColumns(table.key.map((column) => id(valueColumn(column))));
  const keys = db.prepare(
    `SELECT ${logged} FROM ${id(logName(table.name))} WHERE ${IS_ENTRY} AND seq > ${since} ORDER BY seq`,
  )
    .all().map((row) => readExact(row, 0, table.key.length, encoding));
  const known = table.key.filter((column) => !unknown.includes(column));
  const tuples = keys.map((key) => known.map((column) => key[table.key.indexOf(column)]!));
  const isPartial = known.length > 0 && known.length < table.key.length;
  const similar = isPartial ? [...findKeysByColumns(db, table, known, tuples, encoding).values()].flat() : [];
  recaptureCopies(db, table, [...keys, ...similar], encoding);
}

/** Returns the keys of the rows whose `columns` have the values of each tuple, by `encodeTuple`. */
export function findKeysByColumns(
  db: Database,
  { name, key }: Table,
  columns: readonly string[],
  tuples: readonly Tuple[],
  encoding: TextEncoding,
): Map<string, Tuple[]> {
  const select = {
    sql: exactColumns(key.map((column) => `t.${id(column)}`)),
    width: maskCount(key.length) + key.length,
  };
  const found = new RowMatcher(db, name, columns, encoding).find(tuples, select);
  return new Map(
    [...found].map(([tuple, rows]) => [tuple, rows.map((row) => readExact(row, 0, key.length, encoding))]),
  );
}
