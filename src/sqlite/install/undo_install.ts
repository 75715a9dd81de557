/** Installs and removes the undo table and its triggers, which only a node that may hold the write lease needs. */
import type { Database } from "../../core/database_interface.ts";
import { getOrCreate } from "../../core/maps.ts";
import { findLastTicket } from "../../wire/lease_records.ts";
import { PREFIX, type Schema, type Table } from "../catalog/introspect.ts";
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
import { isUndoTrigger, type TriggerDefinition } from "../changelog/triggers.ts";
import { readMetadata, writeMetadata } from "../catalog/internal_tables.ts";
import { CursorStore } from "../metadata/cursors.ts";

/** The last ticket before the operator removed the triggers, or empty. The table stays, and with it the lease's rules. */
const PAUSE_KEY = "undo_paused";

export function readUndoPause(db: Database): number | undefined {
  return Number(readMetadata(db, PAUSE_KEY)) || undefined;
}

export function requestUndoPause(db: Database): void {
  writeMetadata(db, PAUSE_KEY, String(findLastTicket(new CursorStore(db).readOrigins(0))));
}

export function endUndoPause(db: Database): void {
  writeMetadata(db, PAUSE_KEY, "");
}

export function hasUndoTriggers(db: Database): boolean {
  return listTriggers(db).some(({ name }) => isUndoTrigger(name));
}

function listTriggers(db: Database): { name: string }[] {
  const rows = db.prepare("SELECT name FROM main.sqlite_schema WHERE type = 'trigger'").all();
  return rows.map(([name]) => ({ name: String(name) }));
}

/** Returns true even if a schema tool has dropped the table or the triggers. */
export function hasUndoObjects({ internalTables, triggers }: Schema): boolean {
  return internalTables.has(UNDO_TABLE) || triggers.some(({ name }) => isUndoTrigger(name));
}

/** Drops the undo triggers among `objects`. */
function dropUndoTriggers(db: Database, objects: readonly { readonly name: string }[]): void {
  for (const { name } of objects) if (isUndoTrigger(name)) db.exec(`DROP TRIGGER IF EXISTS main.${id(name)}`);
}

export function dropUndoObjects(db: Database): void {
  dropUndoTriggers(db, listTriggers(db));
  db.exec(`DROP TABLE IF EXISTS main.${UNDO_TABLE}`);
}

/**
 * Drops the triggers of renamed tables, whose change logs are about to move, and makes the undo table wide enough. It
 * never shrinks, because outdated triggers may still use it.
 * @returns False if the table or the triggers are new, so that there are no records of the pending entries.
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
  return isKept && triggers.some(({ name }) => isUndoTrigger(name));
}

interface StoredObject {
  readonly name: string;
  readonly sql: string;
  readonly rowid: number;
}

/** Finds the outdated undo triggers during one write transaction. A query for each table would scan the whole schema. */
export class UndoTriggerUpdate {
  /** The indexes and triggers by case-folded table name. */
  private readonly objects = new Map<string, StoredObject[]>();
  private readonly droppedTables = new Set<string>();

  constructor(private readonly db: Database) {
    const select = "SELECT tbl_name, name, sql, rowid FROM main.sqlite_schema WHERE type <> 'table' AND sql NOTNULL";
    for (const [table, name, sql, rowid] of db.prepare(select).all()) {
      const object = { name: String(name), sql: String(sql), rowid: Number(rowid) };
      getOrCreate(this.objects, fold(String(table)), () => []).push(object);
    }
  }

  /** Can be repeated after a savepoint's rollback has brought the triggers back. */
  drop(table: string): void {
    dropUndoTriggers(this.db, this.objects.get(fold(table)) ?? []);
    this.droppedTables.add(fold(table));
  }

  /** Drops a table's undo triggers if they are outdated. Returns their number, and the triggers to create instead. */
  dropOutdated(
    table: Table,
    options: Omit<UndoTriggerOptions, "indexes">,
    isPaused: boolean,
  ): { readonly dropped: number; readonly missing: readonly TriggerDefinition[] } {
    const objects = this.objects.get(fold(table.name)) ?? [];
    const indexes = objects.filter(({ sql }) => fold(sql).startsWith("create unique index"));
    const wanted = supportsUndo(table) && !isPaused ? buildUndoTriggers(table, { ...options, indexes }) : [];
    const existing = this.droppedTables.has(fold(table.name)) ? [] : objects.filter(({ name }) => isUndoTrigger(name));
    const isCurrent = existing.length === wanted.length && existing.every(({ sql }, i) => sql === wanted[i]!.sql);
    if (isCurrent) return { dropped: 0, missing: [] };
    this.drop(table.name);
    return { dropped: existing.length, missing: wanted };
  }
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
