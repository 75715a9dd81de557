/** Reads foreign key declarations and finds the rows that reference given values. */
import type { Database } from "../../core/database_interface.ts";
import type { SqlValue } from "../../wire/change.ts";
import { serializeKey } from "../../wire/row_key.ts";
import { fold, id, LIMIT } from "../driver/quote.ts";
import type { Table } from "./introspect.ts";
import { exactColumns, placeholder, readExact, type TextEncoding, toDriver } from "../driver/values.ts";

/** The maximum number of values bound in one query. SQLite's limit is 32,766. */
const MAX_BOUND_VALUES = 30_000;
/** If no index covers the search, only this many of the table's newest rows are scanned. */
const MAX_UNINDEXED_SCAN_ROWS = 200_000;

export interface ForeignKey {
  /** The case-folded names of the child table (`from`) and the parent table (`to`). */
  readonly from: string;
  readonly to: string;
  /**
   * The case-folded child columns and parent columns. `parents` is empty if the key implicitly references the primary
   * key.
   */
  readonly columns: readonly string[];
  readonly parents: readonly string[];
  /** The declared actions, such as "CASCADE" or "NO ACTION". */
  readonly onDelete: string;
  readonly onUpdate: string;
}

/** A foreign key, resolved to column indexes. They are in the order of the parent's primary key, if it is referenced. */
export interface Link extends Pick<ForeignKey, "onDelete" | "onUpdate"> {
  readonly child: Table;
  readonly columns: readonly number[];
  readonly parent: Table;
  readonly parentColumns: readonly number[];
  readonly isIndexed: boolean;
  readonly encoding: TextEncoding;
}

export function readForeignKeys(db: Database): ForeignKey[] {
  const rows = db.prepare(
    `SELECT l.name, f.id, f."table", f."from", f."to", f.on_delete, f.on_update
    FROM pragma_table_list AS l, pragma_foreign_key_list(l.name) AS f
    WHERE l.schema = 'main' ORDER BY l.name, f.id, f.seq`,
  ).all();
  const keys = Map.groupBy(rows, ([table, number]) => `${number} ${table}`);
  return [...keys.values()].map((terms) => ({
    from: fold(String(terms[0]![0])),
    to: fold(String(terms[0]![2])),
    columns: terms.map(([, , , column]) => fold(String(column))),
    parents: terms.flatMap(([, , , , column]) => column === null ? [] : [fold(String(column))]),
    onDelete: String(terms[0]![5]),
    onUpdate: String(terms[0]![6]),
  }));
}

/** Lists the foreign keys between these tables, except those that do not match their stored columns. */
export function listLinks(db: Database, tables: ReadonlyMap<string, Table>, encoding: TextEncoding): Link[] {
  return readForeignKeys(db).flatMap(({ from, to, columns: names, parents, ...actions }) => {
    const [child, parent] = [tables.get(from), tables.get(to)];
    if (child === undefined || parent === undefined) return [];
    const declared = parents.length > 0
      ? parents.map((name) => parent.columns.map(fold).indexOf(name))
      : parent.keyIndexes;
    const parentColumns = declared.toSorted((a, b) => parent.keyIndexes.indexOf(a) - parent.keyIndexes.indexOf(b));
    const columns = parentColumns.map((column) => child.columns.map(fold).indexOf(names[declared.indexOf(column)]!));
    if ([...columns, ...declared].includes(-1) || names.length !== declared.length) return [];
    return [{ ...actions, child, columns, parent, parentColumns, isIndexed: hasIndexOn(db, child, columns), encoding }];
  });
}

/** Finds all rows that reference one of the tuples, even if that takes a scan. */
export function findChildren(
  db: Database,
  { child, columns, encoding }: Link,
  values: RowSearch["values"],
): ReturnType<typeof findRowsByValues> {
  const search = { table: child, columns, values, missing: undefined, isIndexed: true, limit: Number.MAX_SAFE_INTEGER };
  return findRowsByValues(db, search, encoding);
}

/** Identifies a row among those of all tables. */
export function nameRow({ name, collations }: Table, key: readonly SqlValue[]): string {
  return `${fold(name)} ${serializeKey(key, collations)}`;
}

/** Orders case-folded table names so that each follows the tables that it references, except in a cycle. */
export function sortParentsFirst(db: Database, tables: readonly string[]): string[] {
  const [keys, unvisited] = [readForeignKeys(db), new Set(tables)];
  const visit = (table: string): string[] =>
    unvisited.delete(table) ? [...keys.filter(({ from }) => from === table).flatMap(({ to }) => visit(to)), table] : [];
  return tables.flatMap(visit);
}

/** Returns true if SQLite can use an index to search the table by these columns. */
export function hasIndexOn(db: Database, { name, columns }: Table, columnIndexes: readonly number[]): boolean {
  const terms = columnIndexes.map((index) => `t.${id(columns[index]!)}`).join(", ");
  const dummyValues = columnIndexes.map(() => "0").join(", ");
  const sql = `EXPLAIN QUERY PLAN SELECT 1 FROM main.${id(name)} AS t WHERE (${terms}) IN (VALUES (${dummyValues}))`;
  return db.prepare(sql).all().some((row) => String(row[3]).startsWith("SEARCH t "));
}

interface RowSearch {
  readonly table: Table;
  readonly columns: readonly number[];
  /** The tuples to search for. They must not contain NULL. */
  readonly values: readonly (readonly SqlValue[])[];
  /** If set, only rows that have no parent row in these columns of this table are returned. */
  readonly missing: { readonly table: Table; readonly columns: readonly number[] } | undefined;
  /** If false, only the table's newest rows are scanned. */
  readonly isIndexed: boolean;
  readonly limit: number;
}

/** Finds rows whose `columns` match one of the tuples in `values`. Returns each row's key and the matching tuple. */
export function findRowsByValues(
  db: Database,
  { table, columns, values, missing, isIndexed, limit }: RowSearch,
  encoding: TextEncoding,
): { readonly key: SqlValue[]; readonly values: SqlValue[] }[] {
  const qualifyColumns = ({ columns }: Table, columnIndexes: readonly number[], as: string) =>
    columnIndexes.map((at) => `${as}.${id(columns[at]!)}`);
  const terms = qualifyColumns(table, columns, "t");
  const exact = exactColumns([...qualifyColumns(table, table.keyIndexes, "t"), ...terms]);
  const order = table.rowid === undefined
    ? table.key.map((column) => `${id(column)} DESC`).join(", ")
    : `${id(table.rowid)} DESC`;
  const rows = isIndexed
    ? `main.${id(table.name)}`
    : `(SELECT * FROM main.${id(table.name)} ORDER BY ${order} LIMIT ${MAX_UNINDEXED_SCAN_ROWS})`;
  const isMissing = missing === undefined ? "" : `AND NOT EXISTS (SELECT 1 FROM main.${id(missing.table.name)} AS p
      WHERE (${qualifyColumns(missing.table, missing.columns, "p").join(", ")}) = (${terms.join(", ")}))`;
  const found: { key: SqlValue[]; values: SqlValue[] }[] = [];
  const batchSize = Math.floor(MAX_BOUND_VALUES / columns.length);
  for (let at = 0; at < values.length && found.length < limit; at += batchSize) {
    const batch = values.slice(at, at + batchSize);
    const listed = batch.map((row) => `(${row.map((value) => placeholder(value, encoding)).join(", ")})`);
    const sql = `SELECT ${exact} FROM ${rows} AS t WHERE (${terms.join(", ")}) IN (VALUES ${
      listed.join(", ")
    }) ${isMissing} ${LIMIT}`;
    const bound = batch.flat().map((value) => toDriver(value, encoding));
    for (const row of db.prepare(sql).all(...bound, BigInt(limit - found.length))) {
      const read = readExact(row, 0, table.key.length + columns.length, encoding);
      found.push({ key: read.slice(0, table.key.length), values: read.slice(table.key.length) });
    }
  }
  return found;
}
