/** Decides how to apply changes to a table without a primary key whose key differs between the origin and this node. */
import type { Table } from "../../sqlite/catalog/introspect.ts";
import type { CarriedColumns } from "../../sqlite/writer/row_writer.ts";
import type { TableShape } from "../../wire/change.ts";
import { isCounted } from "../../wire/counted_rows.ts";

export const UNMATCHED_ROWS_REASON = "the origin node identifies the table's rows by different columns; run the " +
  "same migration on every node, then review the skipped changes with `marmot conflicts`";

/**
 * Compares the origin's key with the local key.
 * @returns "same" if changes apply as they are, "translatable" if a KeyTranslator can convert them, and "unrelated" if
 * they do not identify local rows. Such changes are skipped and recorded in the conflict log.
 */
export function compareKeys(
  origin: TableShape,
  table: Table,
  { columns, valueIndexes }: CarriedColumns,
): "same" | "translatable" | "unrelated" {
  const shared = columns.filter((_, i) => origin.key.includes(valueIndexes[i]!));
  const usesWholeOriginKey = shared.length === origin.key.length;
  const hasLocalKey = table.keyIndexes.every((column) => columns.includes(column));
  if (shared.length === 0) return "unrelated";
  // Columns that are missing on both sides may be an undetected rename. Ignoring them would merge distinct rows.
  if (!hasLocalKey) return isCounted(table) && usesWholeOriginKey ? "translatable" : "unrelated";
  const isSameKey = usesWholeOriginKey && shared.length === table.key.length &&
    shared.every((column) => table.keyIndexes.includes(column)) && isCounted(origin) === isCounted(table);
  // Copies are compared exactly, so values of another affinity must be converted first.
  const needsConversion = isCounted(table) &&
    columns.some((column, i) => !origin.affinities[valueIndexes[i]!]!.endsWith(table.affinities[column]!));
  return isSameKey && !needsConversion ? "same" : "translatable";
}
