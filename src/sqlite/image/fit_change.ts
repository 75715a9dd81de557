/** Writes a change that was made under an earlier schema by column name, as old code would after the migration. */
import type { Database } from "../../core/database_interface.ts";
import type { SqlValue } from "../../wire/change.ts";
import type { Table } from "../catalog/introspect.ts";
import { listStoredColumns } from "../catalog/keyless_tables.ts";
import { buildFillValues } from "../catalog/unique_probe.ts";
import { unlessRejected } from "../driver/connection.ts";
import { fold, id } from "../driver/quote.ts";
import { placeholder, type TextEncoding, toDriver } from "../driver/values.ts";

/** A value by column name. */
export type NamedValue = readonly [column: string, value: SqlValue];

export interface NamedChange {
  /** An "upsert" inserts its row if it finds none. */
  readonly op: "insert" | "update" | "upsert" | "delete";
  /** The row's former key, and any other values that it must still have. */
  readonly where: readonly NamedValue[];
  readonly values: readonly NamedValue[];
}

/** Returns false, with nothing changed, if the change finds no row, needs a missing column or violates a constraint. */
export function fitChange(db: Database, table: Table, encoding: TextEncoding, change: NamedChange): boolean {
  const { op, where } = change;
  const columns = listStoredColumns(table);
  const isStored = ([name]: NamedValue) => columns.some((column) => fold(column) === fold(name));
  const values = change.values.filter((value) => isStored(value) || value[1] !== null);
  if (![...op === "insert" ? [] : where, ...values].every(isStored)) return false;

  const name = `main.${id(table.name)}`;
  const run = (sql: string, bound: readonly NamedValue[]) =>
    db.prepare(sql).run(...bound.map(([, value]) => toDriver(value, encoding))) > 0;
  const pair = (operator: string) => ([column, value]: NamedValue) =>
    `${id(column)} ${operator} ${placeholder(value, encoding)}`;
  const matches = where.map(pair("IS")).join(" AND ");
  // Without a key, the change concerns one of several equal rows.
  const isRow = table.rowid ? `${table.rowid} = (SELECT ${table.rowid} FROM ${name} WHERE ${matches})` : matches;
  const update = () =>
    run(`UPDATE OR ABORT ${name} SET ${values.map(pair("="))} WHERE ${isRow}`, [...values, ...where]);
  const insert = () => {
    const filled = buildFillValues(
      table,
      (index) =>
        !columns.includes(table.columns[index]!) || values.some(([name]) => fold(name) === fold(table.columns[index]!)),
    );
    const names = [...values.map(([column]) => column), ...filled.columns.map((index) => table.columns[index]!)];
    const placeholders = [...values.map(([, value]) => placeholder(value, encoding)), ...filled.sql];
    return run(`INSERT OR ABORT INTO ${name}(${names.map(id)}) VALUES (${placeholders})`, values);
  };
  return unlessRejected(() => {
    if (op === "delete") return run(`DELETE FROM ${name} WHERE ${isRow}`, where);
    return (op !== "insert" && (values.length === 0 || update())) || (op !== "update" && insert());
  }) ?? false;
}

/** Returns false, with nothing changed, if any of the changes does not fit. */
export function fitAllChanges(
  db: Database,
  table: Table,
  encoding: TextEncoding,
  changes: readonly NamedChange[],
): boolean {
  db.exec("SAVEPOINT fit_changes");
  const fits = changes.every((change) => fitChange(db, table, encoding, change));
  if (!fits) db.exec("ROLLBACK TO fit_changes");
  db.exec("RELEASE fit_changes");
  return fits;
}
