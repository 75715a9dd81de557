/**
 * Generates the capture triggers that differ for a table whose key is derived from an index or from all columns. They
 * log the whole old row, which still identifies it after a migration has changed the key, and they let every column be
 * dropped. See triggers.ts for the fallback technique.
 */
import { OP_DELETE, OP_INSERT } from "../../wire/change.ts";
import { PREFIX, type Table } from "../catalog/introspect.ts";
import { listStoredColumns } from "../catalog/keyless_tables.ts";
import { id } from "../driver/quote.ts";
import {
  buildCaptureTriggers,
  DROPPED_COLUMN_MARKER,
  logName,
  type TriggerDefinition,
  type UpdateCapture,
  valueColumn,
} from "./triggers.ts";

/** Returns the capture triggers of a table with a derived key, in creation order. */
export function buildKeylessTriggers(
  table: Table,
  droppable: ReadonlySet<string>,
  updates: UpdateCapture = "upsert",
): TriggerDefinition[] {
  const columns = listStoredColumns(table);
  const fallbacks = columns.filter((column) => droppable.has(column)).map((column) =>
    `${DROPPED_COLUMN_MARKER} AS ${id(column)}`
  );
  const value = (row: string, column: string) =>
    fallbacks.length > 0 ? `(SELECT ${row}.${id(column)})` : `${row}.${id(column)}`;
  const from = (...rows: string[]) =>
    fallbacks.length > 0 ? ` FROM ${rows.map((row) => `(SELECT ${fallbacks.join(", ")}) AS ${row}`).join(", ")}` : "";
  const log = (op: number, row: string) =>
    `INSERT INTO ${id(logName(table.name))}(op, ${columns.map((column) => id(valueColumn(column))).join(", ")}) ` +
    `SELECT ${op}, ${columns.map((column) => value(row, column)).join(", ")}${from(row)};`;
  const trigger = (suffix: string, event: string, body: string, when = "") => {
    const name = `${PREFIX}${table.name}_${suffix}`;
    return { name, sql: `CREATE TRIGGER ${id(name)} AFTER ${event} ON ${id(table.name)}${when} BEGIN ${body} END` };
  };
  const [logOld, logNew] = [log(OP_DELETE, "OLD"), log(OP_INSERT, "NEW")];
  const onDelete = trigger("delete", "DELETE", logOld);
  if (table.identity === "whole row") {
    return [trigger("insert", "INSERT", logNew), trigger("update", "UPDATE", `${logOld} ${logNew}`), onDelete];
  }
  const keyChanged = table.key.map((column, i) =>
    `${value("OLD", column)}${table.keyCollates[i]!} IS NOT ${value("NEW", column)}`
  ).join(" OR ");
  const setsKey = `UPDATE OF ${table.key.map(id).join(", ")}`;
  const replacements = [trigger("key", setsKey, logOld, ` WHEN (SELECT ${keyChanged}${from("OLD", "NEW")})`), onDelete];
  return buildCaptureTriggers(table, droppable, updates).map((standard) =>
    replacements.find(({ name }) => name === standard.name) ?? standard
  );
}
