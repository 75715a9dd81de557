/** Installs and removes the undo table, which shows that the cluster uses the write lease, and the undo triggers. */
import type { Database } from "../../core/database_interface.ts";
import { PREFIX, type Schema, type Table } from "../catalog/introspect.ts";
import { readMetadata, writeMetadata } from "../catalog/internal_tables.ts";
import { type NewTrigger, reconcileTriggers } from "../catalog/trigger_writer.ts";
import { invalidateUndoSql } from "../changelog/undo_log.ts";
import {
  buildUndoTriggers,
  supportsUndo,
  UNDO_TABLE,
  undoColumn,
  type UndoTriggerOptions,
} from "../changelog/undo_triggers.ts";
import { fold, id } from "../driver/quote.ts";
import type { SchemaHistory } from "../metadata/schema_history.ts";
import { isUndoTrigger } from "../changelog/triggers.ts";

/** This metadata key is "off" while the undo table has no triggers. Up to version 0.8, it always had them. */
const TRIGGERS_KEY = "undo triggers";

type TableOptions = Omit<UndoTriggerOptions, "indexes">;

/** Returns true even if a schema tool has dropped the table or the triggers. */
export function hasUndoObjects({ internalTables, triggers }: Schema): boolean {
  return internalTables.has(UNDO_TABLE) || triggers.some(({ name }) => isUndoTrigger(name));
}

export function usesUndoTriggers(db: Database, schema: Schema): boolean {
  return hasUndoObjects(schema) && readMetadata(db, TRIGGERS_KEY) !== "off";
}

/** Adds the triggers of all tables at once, because leased work waits for them. */
export function enableUndoTriggers(
  db: Database,
  tables: readonly Table[],
  choose: (table: Table) => TableOptions,
): void {
  const indexes = Map.groupBy(readObjects(db, "type = 'index'"), ({ table }) => fold(table));
  const wanted = tables.flatMap((table) =>
    listWantedTriggers(table, indexes.get(fold(table.name)) ?? [], choose(table))
  );
  reconcileTriggers(db, isUndoTrigger, wanted);
  writeMetadata(db, TRIGGERS_KEY, "on");
  invalidateUndo(db, tables);
}

export function disableUndoTriggers(db: Database): void {
  reconcileTriggers(db, isUndoTrigger, []);
  if (readMetadata(db, TRIGGERS_KEY) === "off") return;
  writeMetadata(db, TRIGGERS_KEY, "off");
  db.exec(`DELETE FROM ${UNDO_TABLE}`);
}

/** Drops the undo triggers among `objects`. */
export function dropUndoTriggers(db: Database, objects: readonly { readonly name: string }[]): void {
  for (const { name } of objects) if (isUndoTrigger(name)) db.exec(`DROP TRIGGER IF EXISTS main.${id(name)}`);
}

export function dropUndoObjects(db: Database): void {
  const triggers = db.prepare("SELECT name FROM main.sqlite_schema WHERE type = 'trigger'").all();
  dropUndoTriggers(db, triggers.map(([name]) => ({ name: String(name) })));
  db.exec(`DROP TABLE IF EXISTS main.${UNDO_TABLE}`);
}

/**
 * Drops the triggers of renamed tables, whose change logs are about to move, and makes the undo table wide enough. It
 * never shrinks, because outdated triggers may still use it.
 * @returns False if the table is new, so that it has no records of the pending entries.
 */
export function prepareUndo(db: Database, { tables, triggers }: Schema): boolean {
  dropUndoTriggers(
    db,
    triggers.filter(({ name, table }) => name.slice(0, name.lastIndexOf("_undo")) !== PREFIX + table),
  );
  const width = Math.max(1, ...tables.values().filter(supportsUndo).map(({ columns }) => columns.length));
  const columns = ["table_name", "seq", "kind", ...Array.from({ length: width }, (_, index) => undoColumn(index))];
  const isKept = db.prepare("SELECT 1 FROM pragma_table_info(?, 'main')").all(UNDO_TABLE).length >= columns.length;
  if (!isKept) {
    db.exec(`DROP TABLE IF EXISTS main.${UNDO_TABLE}; CREATE TABLE main.${UNDO_TABLE}(${columns.join(", ")})`);
  }
  db.exec(`CREATE INDEX IF NOT EXISTS main.${UNDO_TABLE}_order ON ${UNDO_TABLE}(table_name, seq)`);
  return isKept;
}

/** Creates or updates a table's undo triggers, and returns the number of DDL statements that this took. */
export function installUndoTriggers(db: Database, table: Table, options: TableOptions): number {
  const objects = readObjects(db, "tbl_name = ? COLLATE NOCASE", table.name);
  const wanted = listWantedTriggers(table, objects, options);
  const existing = objects.filter(({ name }) => isUndoTrigger(name));
  if (existing.length === wanted.length && existing.every(({ sql }, i) => sql === wanted[i]!.sql)) return 0;
  dropUndoTriggers(db, existing);
  for (const { sql } of wanted) db.exec(sql);
  return existing.length + wanted.length;
}

type SchemaRow = NewTrigger & { readonly rowid: number };

function readObjects(db: Database, condition: string, ...values: string[]): SchemaRow[] {
  const select = `SELECT name, tbl_name, sql, rowid FROM main.sqlite_schema WHERE ${condition} AND sql NOTNULL`;
  return db.prepare(select).all(...values)
    .map(([name, table, sql, rowid]) => ({
      name: String(name),
      table: String(table),
      sql: String(sql),
      rowid: Number(rowid),
    }));
}

function listWantedTriggers(table: Table, objects: readonly SchemaRow[], options: TableOptions): NewTrigger[] {
  if (!supportsUndo(table)) return [];
  const indexes = objects.filter(({ sql }) => fold(sql).startsWith("create unique index"));
  return buildUndoTriggers(table, { ...options, indexes }).map((trigger) => ({ ...trigger, table: table.name }));
}

/** Returns a string that changes with the set of captured tables, and with their columns, keys and merge rules. */
export function describeCapturedShapes({ tables }: SchemaHistory): string {
  return JSON.stringify([...tables.values()].filter(({ state }) => state === "captured").map(({ shape }) => shape));
}

/** Call this after a schema change, when the records may have other columns and the triggers may have missed rows. */
export function invalidateUndo(db: Database, captured: Iterable<Table>): void {
  db.exec(`DELETE FROM ${UNDO_TABLE}`);
  for (const table of captured) if (supportsUndo(table)) db.exec(invalidateUndoSql(table.name).join("; "));
}
