/** Copies tables, or the rows that their change logs name, into the attached image. Values never leave SQLite. */
import type { Database } from "../../core/database_interface.ts";
import { isMirror } from "../../core/table_filter.ts";
import { isCounted } from "../../wire/counted_rows.ts";
import { findDroppableColumns } from "../catalog/droppable_columns.ts";
import { COLUMNS_TABLE } from "../catalog/internal_tables.ts";
import type { Table } from "../catalog/introspect.ts";
import { findUniqueInputs } from "../catalog/merge_rules.ts";
import { IS_ENTRY, logName, valueColumn } from "../changelog/triggers.ts";
import { OP_BEFORE_IMAGE, OP_MERGED_UPDATE, OP_WITHDRAWN } from "../changelog/update_classifier.ts";
import { findRowidAlias } from "../ddl/migration_planner.ts";
import { fold, id, idList } from "../driver/quote.ts";
import { hasRows } from "../metadata/capture_gaps.ts";
import { readChosenId } from "../metadata/id_origins.ts";
import { readNextIds } from "../metadata/id_partitions.ts";
import {
  type CopiedTable,
  differsSql,
  hasKeyInSql,
  type ImageContents,
  imageTable,
  lacksKeyInSql,
  type PatchedTable,
  selectLoggedKeysSql,
} from "./image_file.ts";

const TOUCHED = "temp.marmot_touched";

export function describeTable(db: Database, table: string): CopiedTable {
  const definition = "SELECT name, sql FROM main.sqlite_schema WHERE type = 'table' AND name = ? COLLATE NOCASE";
  const [name, sql] = db.prepare(definition).get(table)!.map(String) as [string, string];
  const columns = db.prepare("SELECT name FROM pragma_table_xinfo(?, 'main') WHERE NOT hidden").all(name).map(String);
  const rowid = findRowidAlias({ db }, name);
  const nextId = readNextIds(db).get(name);
  return {
    name,
    columns: rowid === undefined ? columns : [rowid, ...columns],
    counter: nextId === undefined ? undefined : String(nextId - 1n),
    chosenId: readChosenId(db, name)?.toString(),
    mirrorSql: isMirror(name) ? sql : undefined,
  };
}

/** The image's columns have no type, so they convert nothing. */
function copyRows(db: Database, into: string, columns: readonly string[], source: string): void {
  db.exec(`CREATE TABLE ${into}(${idList(columns)}); INSERT INTO ${into} SELECT ${idList(columns)} FROM ${source}`);
}

export function exportTable(db: Database, name: string): CopiedTable {
  const table = describeTable(db, name);
  copyRows(db, imageTable("rows", name), table.columns, `main.${id(name)} NOT INDEXED`);
  return table;
}

export function readAffinities(db: Database): ImageContents["affinities"] {
  const rows = db.prepare(`SELECT affinities, table_name, name FROM ${COLUMNS_TABLE} WHERE affinities NOTNULL`).all();
  return rows as [string, string, string][];
}

/** Returns true if every row, and every logged row, has a key that identifies it. */
export function canPatch(db: Database, table: Table): boolean {
  const hasNull = (source: string, key: readonly string[], where: string) => {
    const isNull = key.map((column) => `${id(column)} ISNULL`).join(" OR ");
    return db.prepare(`SELECT 1 FROM main.${id(source)} WHERE ${where} AND (${isNull})`).get() !== undefined;
  };
  if (isCounted(table)) return false;
  return !table.nullableKey ||
    !(hasNull(table.name, table.key, "1") || hasNull(logName(table.name), table.key.map(valueColumn), IS_ENTRY));
}

/**
 * Returns the columns that may have been dropped and added again, which can leave the definition as it was. They are
 * then the last ones, and have their default in every row that the change log does not name.
 */
export function findSuspectColumns(db: Database, table: Table, added: readonly string[]): string[] {
  const suspects: string[] = [];
  const logged = selectLoggedKeysSql(table);
  const info = db.prepare(`SELECT name, "notnull", dflt_value FROM pragma_table_info(?, 'main') ORDER BY cid DESC`);
  for (const [name, isRequired, initial] of hasRows(db, table.name) ? info.all(table.name) : []) {
    const column = String(name);
    if (added.includes(column)) continue;
    if (!findDroppableColumns(table).has(column) || (isRequired && initial === null)) break;
    const witness = `SELECT 1 FROM main.${id(table.name)} AS t WHERE ${id(column)} COLLATE BINARY ` +
      `IS NOT (${table.defaults[table.columns.indexOf(column)]}) AND ${lacksKeyInSql(table, logged)}`;
    if (db.prepare(witness).get() !== undefined) break;
    suspects.push(column);
  }
  return suspects;
}

/**
 * Exports the current state of the rows that have pending entries.
 * @param added columns that older triggers have not logged
 * @param suspects columns to export for all rows
 */
export function exportPatch(
  db: Database,
  table: Table,
  added: readonly string[],
  suspects: readonly string[],
): PatchedTable {
  const { name, key, keyCollates, columns } = table;
  const log = `main.${id(logName(name))}`;
  const entries = `${log} AS e LEFT JOIN ${log} AS b ON b.seq = e.seq - 1 AND b.op = ${OP_BEFORE_IMAGE}`;
  const isPatch = `(e.op = ${OP_MERGED_UPDATE} AND b.seq NOTNULL)`;
  const tests = columns.map(valueColumn).map(id).map((value) => `max(${differsSql([`e.${value}`], [`b.${value}`])})`);
  const differing = db.prepare(`SELECT ${tests.join()} FROM ${entries} WHERE ${isPatch}`).get()!;
  const changed = columns.filter((column, i) => differing[i] || added.includes(column) || suspects.includes(column));
  // Updating such values one row at a time could violate a constraint in between.
  const identifying = [...key.map(fold), ...findUniqueInputs(table)];
  const needsWholeRows = changed.some((column) => identifying.includes(fold(column)));

  db.exec(`CREATE TABLE ${TOUCHED}(is_whole, ${idList(key.map(valueColumn))})`);
  const entryKey = key.map((column) => `e.${id(valueColumn(column))}`).join();
  const isWhole = needsWholeRows ? "1" : `NOT ${isPatch}`;
  db.exec(`INSERT INTO ${TOUCHED} SELECT ${isWhole}, ${entryKey} FROM ${entries} WHERE e.${IS_ENTRY}`);
  const keysWhere = (condition: string) =>
    `SELECT ${key.map((column) => `${id(valueColumn(column))} AS ${id(column)}`).join()} FROM ${TOUCHED} AS e ` +
    `WHERE ${condition}`;
  // REPLACE logs no delete. If the displacing row has changed again or has lost, nothing shows which row it displaced.
  const repeated = `${keysWhere("e.is_whole")} GROUP BY ${entryKey} HAVING count(*) > 1`;
  const displacing = `${repeated} UNION ALL ${selectLoggedKeysSql(table)} AND op = ${OP_WITHDRAWN}`;
  const hasAllKeys = suspects.length > 0 || (table.uniques.length > 0 && db.prepare(displacing).get() !== undefined);
  const updated = (needsWholeRows ? suspects : changed).filter((column) => !key.includes(column));
  const rowsWhere = (condition: string) => `main.${id(name)} AS t WHERE ${condition}`;
  const isUpdated = hasAllKeys ? "1" : hasKeyInSql(table, keysWhere("NOT e.is_whole"));
  copyRows(db, imageTable("deletes", name), key, `(${keysWhere("e.is_whole")})`);
  copyRows(db, imageTable("updates", name), [...key, ...updated], rowsWhere(isUpdated));
  copyRows(db, imageTable("rows", name), columns, rowsWhere(hasKeyInSql(table, keysWhere("e.is_whole"))));
  db.exec(`DROP TABLE ${TOUCHED}`);
  return { ...describeTable(db, name), columns, key, keyCollates, updated, hasAllKeys };
}
