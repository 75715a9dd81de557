/**
 * Generates the capture triggers that differ for a table whose key is derived from an index or from all columns. They
 * log the whole old row, which still identifies it after a migration has changed the key, and they let every column be
 * dropped. See column_fallback.ts for the fallback technique.
 */
import { OP_DELETE, OP_INSERT } from "../../wire/change.ts";
import type { Table } from "../catalog/introspect.ts";
import { id } from "../driver/quote.ts";
import { type ColumnFallback, keyFallbackSql } from "./column_fallback.ts";
import {
  buildCaptureTriggers,
  createTriggerBuilder,
  logRowsSql,
  type TriggerDefinition,
  type TriggerRow,
  triggerValueSql,
  type UpdateCapture,
} from "./triggers.ts";

/** Returns the capture triggers of a table with a derived key, in creation order. */
export function buildKeylessTriggers(
  table: Table,
  fallback: ColumnFallback,
  updates: UpdateCapture = "upsert",
): TriggerDefinition[] {
  const trigger = createTriggerBuilder(table);
  const logOld = logRowsSql(table, fallback, [["OLD", OP_DELETE]]);
  const onDelete = trigger("delete", "DELETE", logOld);
  if (table.identity === "whole row") {
    return [
      trigger("insert", "INSERT", logRowsSql(table, fallback, [["NEW", OP_INSERT]])),
      trigger("update", "UPDATE", logRowsSql(table, fallback, [["OLD", OP_DELETE], ["NEW", OP_INSERT]])),
      onDelete,
    ];
  }
  const from = keyFallbackSql(table, fallback);
  const value = (row: TriggerRow, column: string) => triggerValueSql(row, column, from !== "");
  const keyChanged = table.key.map((column, i) =>
    `${value("OLD", column)}${table.keyCollates[i]!} IS NOT ${value("NEW", column)}`
  ).join(" OR ");
  const setsKey = `UPDATE OF ${table.key.map(id).join(", ")}`;
  const replacements = [trigger("key", setsKey, logOld, ` WHEN (SELECT ${keyChanged}${from})`), onDelete];
  return buildCaptureTriggers(table, fallback, updates).map((standard) =>
    replacements.find(({ name }) => name === standard.name) ?? standard
  );
}
