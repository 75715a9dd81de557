/**
 * Defines how a counted table, which has no usable key, is represented in messages. All of its columns form the key,
 * and an extra first column holds the number of identical rows. A delete sets that number to 0.
 */
import type { SqlValue, TableShape } from "./change.ts";

/** The name of the extra column. It exists in messages and change logs, but not in the application's table. */
export const COUNT_COLUMN = "__marmot__copies";

/** The collation of a counted table's key. It compares like BINARY, but also distinguishes 1 from 1.0. */
export const EXACT_COLLATION = "EXACT";

export function isCounted({ columns }: Pick<TableShape, "columns">): boolean {
  return columns[0] === COUNT_COLUMN;
}

/** Reads the count of an upsert. It is missing if the origin could no longer count, because the table was dropped. */
export function decodeCount(value: SqlValue | undefined): number {
  return typeof value === "bigint" && value > 0n ? Number(value) : 1;
}
