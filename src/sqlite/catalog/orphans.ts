/**
 * Finds orphans, which are rows whose foreign key refers to a missing row. Unlike `PRAGMA foreign_key_check`, it reads
 * a table in chunks, so that a check of a large database never holds a lock or the thread for long.
 */
import type { Database } from "../../core/database_interface.ts";
import type { SqlValue } from "../../wire/change.ts";
import { fold, id } from "../driver/quote.ts";
import { exactColumns, placeholder, readExact, type TextEncoding, toDriver } from "../driver/values.ts";
import { readSchema, type Table } from "./introspect.ts";

/** A foreign key that can be checked. */
export interface Reference {
  readonly table: Table;
  readonly columns: readonly string[];
  readonly parent: string;
  readonly parentColumns: readonly string[];
  /** The declared ON DELETE action, such as "CASCADE" or "NO ACTION". */
  readonly onDelete: string;
  readonly encoding: TextEncoding;
}

export interface OrphanChunk {
  /** The number of orphans for each missing parent key, which is written as SQL literals. */
  readonly missing: ReadonlyMap<string, number>;
  /** The position at which the next chunk starts, or undefined at the end of the table. */
  readonly next: readonly SqlValue[] | undefined;
}

/** Lists the foreign keys, except those that SQLite cannot enforce because the parent table or its index is missing. */
export function listReferences(db: Database): Reference[] {
  const rows = db.prepare(
    `SELECT l.name, f.id, f."table", f."from", f."to", f.on_delete FROM pragma_table_list AS l,
    pragma_foreign_key_list(l.name) AS f WHERE l.schema = 'main' AND l.type = 'table' ORDER BY l.name, f.id, f.seq`,
  ).all();
  if (rows.length === 0) return [];
  const { tables, encoding } = readSchema(db, true);
  return [...Map.groupBy(rows, ([table, number]) => `${number} ${table}`).values()].flatMap((terms) => {
    const [name, , parentName, , firstParentColumn, onDelete] = terms[0]!;
    const [table, parent] = [name, parentName].map((name) => tables.get(fold(String(name))));
    if (table === undefined || parent === undefined) return [];
    const columns = terms.map(([, , , column]) => String(column));
    const parentColumns = firstParentColumn === null ? parent.key : terms.map(([, , , , column]) => String(column));
    if (columns.length !== parentColumns.length || !isUniqueKey(parent, parentColumns)) return [];
    return [{ table, columns, parent: parent.name, parentColumns, onDelete: String(onDelete), encoding }];
  });
}

function isUniqueKey({ key, uniques }: Table, columns: readonly string[]): boolean {
  const wanted = new Set(columns.map((column) => fold(id(column))));
  const complete = uniques.filter(({ where }) => where === null).map(({ terms }) => terms.map(({ sql }) => sql));
  // `uniques` omits constraints that contain the primary key, so any superset of a key is accepted.
  return [key.map(id), ...complete].some((terms) => terms.every((term) => wanted.has(fold(term))));
}

/** Returns the condition that an orphan satisfies. The unary plus makes SQLite apply the parent's affinity. */
function buildOrphanCondition({ table, columns, parent, parentColumns }: Reference): string {
  const alias = fold(table.name) === "p" ? "parent" : "p";
  const present = columns.map((column) => `${id(column)} IS NOT NULL`);
  const matches = columns.map((column, i) => `${alias}.${id(parentColumns[i]!)} = +${id(table.name)}.${id(column)}`);
  return `${present.join(" AND ")} AND NOT EXISTS (SELECT 1 FROM ${id(parent)} ${alias} WHERE ${
    matches.join(" AND ")
  })`;
}

/**
 * Checks up to `rows` rows of the child table.
 * @param start the `next` of the previous chunk, or undefined for the first chunk
 */
export function readOrphanChunk(
  db: Database,
  reference: Reference,
  start: readonly SqlValue[] | undefined,
  rows: number,
): OrphanChunk {
  const { table, columns, encoding } = reference;
  const order = table.rowid === undefined
    ? table.key.map((column, i) => id(column) + table.keyCollates[i]!)
    : [id(table.rowid)];
  const compare = (operator: string, position: readonly SqlValue[] | undefined) =>
    position === undefined
      ? "1"
      : `(${order.join(", ")}) ${operator} (${position.map((value) => placeholder(value, encoding)).join(", ")})`;
  const bind = (position: readonly SqlValue[] = []) => position.map((value) => toDriver(value, encoding));
  const from = `FROM main.${id(table.name)} WHERE ${compare(">=", start)}`;
  const first = db.prepare(`SELECT ${exactColumns(order)} ${from} ORDER BY ${order.join(", ")} LIMIT 1 OFFSET ${rows}`)
    .get(...bind(start));
  const next = first && readExact(first, 0, order.length, encoding);
  const parentKey = columns.map((column) => `quote(${id(column)})`).join(" || ', ' || ");
  const missing = db.prepare(
    `SELECT ${parentKey}, count(*) ${from} AND ${compare("<", next)} AND ${buildOrphanCondition(reference)} GROUP BY 1`,
  ).all(...bind(start), ...bind(next));
  return { missing: new Map(missing.map(([key, count]) => [String(key), Number(count)])), next };
}

/**
 * Returns SQL that performs the declared ON DELETE action on the orphans. If there is no such action, the statement
 * only selects them, because the right repair depends on the application.
 * @param isParentLocal true if only the child table is replicated. A repair would then also change the rows on the
 * nodes that have their parents.
 */
export function buildRepairSql(reference: Reference, isParentLocal: boolean): string {
  const { table, columns, onDelete } = reference;
  const [name, where] = [id(table.name), `WHERE ${buildOrphanCondition(reference)};`];
  if (isParentLocal) {
    return `SELECT * FROM ${name} ${where} -- The parent table is not replicated, so another node may have the rows.`;
  }
  if (onDelete === "CASCADE") return `PRAGMA foreign_keys = ON; DELETE FROM ${name} ${where}`;
  if (onDelete !== "SET NULL" && onDelete !== "SET DEFAULT") return `SELECT * FROM ${name} ${where}`;
  const getDefault = (column: string) => table.defaults[table.columns.map(fold).indexOf(fold(column))] ?? "NULL";
  const assignments = columns.map((column) =>
    `${id(column)} = ${onDelete === "SET NULL" ? "NULL" : getDefault(column)}`
  );
  return `UPDATE ${name} SET ${assignments.join(", ")} ${where}`;
}
