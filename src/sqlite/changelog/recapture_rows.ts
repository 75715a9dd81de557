/** Logs the current contents of selected rows, as if the application had written them again. */
import type { Database } from "../../core/database_interface.ts";
import { OP_DELETE, OP_UPDATE, type SqlValue } from "../../wire/change.ts";
import { id } from "../driver/quote.ts";
import type { Table } from "../catalog/introspect.ts";
import { logName, valueColumn } from "./triggers.ts";
import { placeholder, type TextEncoding, toDriver } from "../driver/values.ts";
import { isCounted } from "../../wire/counted_rows.ts";
import { recaptureCopies } from "./recapture_copies.ts";

/** Logs an update for each key that has a row, and a delete for each key that does not. */
export function recaptureRows(
  db: Database,
  table: Table,
  keys: readonly (readonly SqlValue[])[],
  encoding: TextEncoding,
  updateOp: number = OP_UPDATE,
): void {
  if (isCounted(table)) return recaptureCopies(db, table, keys, encoding);
  const log = id(logName(table.name));
  const logColumnList = (columns: readonly string[]) => columns.map((column) => id(valueColumn(column))).join(", ");
  for (const key of keys) {
    const placeholders = key.map((value) => placeholder(value, encoding));
    const bound = key.map((value) => toDriver(value, encoding));
    const sameKey = table.key.map((column, i) => `t.${id(column)}${table.keyCollates[i]!} IS ${placeholders[i]}`).join(
      " AND ",
    );
    const row = `SELECT ${updateOp}, ${table.columns.map((column) => `t.${id(column)}`).join(", ")}`;
    const logged = db.prepare(
      `INSERT INTO ${log}(op, ${logColumnList(table.columns)}) ${row} FROM main.${
        id(table.name)
      } AS t WHERE ${sameKey}`,
    ).run(...bound);
    if (logged > 0) continue;
    db.prepare(`INSERT INTO ${log}(op, ${logColumnList(table.key)}) VALUES (${OP_DELETE}, ${placeholders.join(", ")})`)
      .run(...bound);
  }
}
