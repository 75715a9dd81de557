/**
 * Maintains a backup of Marmot's internal tables in a separate database file.
 * Updates are incremental because there may be millions of parked changes. Each update is one transaction on the
 * backup, so a crash leaves the previous backup intact.
 */
import { existsSync } from "node:fs";
import { unlessFailing } from "../../core/errors.ts";
import type { Database } from "../../core/database_interface.ts";
import { sum } from "../../core/numbers.ts";
import { openDatabase, sqliteProblem, transaction } from "../driver/connection.ts";
import {
  CHANGE_FEED_TABLE,
  CORE_TABLES,
  createInternalTables,
  CURSORS_TABLE,
  IDS_TABLE,
  INTERNAL_TABLES,
  NODE_TABLE,
  ORIGINS_TABLE,
  PARKED_TABLE,
  PARTS_TABLE,
} from "../catalog/internal_tables.ts";
import { id, quoteString } from "../driver/quote.ts";
import { renameDurably } from "../../runtime/atomic_file.ts";
import { rmSync } from "../../runtime/file_entries.ts";
import { MAX_ROWID } from "../mirror/mirror_table.ts";

/**
 * Maps the tables that store whole messages to their grouping column. New rows have higher IDs, and within a group the
 * oldest rows are deleted first.
 */
const MESSAGE_TABLES = new Map([[PARKED_TABLE, "table_name"], [PARTS_TABLE, "origin"]]);
/**
 * Conflict log columns that can hold up to 64 MB. Incremental updates compare only their length, because a conflict
 * with different content also has a different timestamp.
 */
const LARGE_CONFLICT_COLUMNS = ["winner", "loser"].map(id);
/** Number of messages that `copyRows` reads at a time. */
const COPY_BATCH_ROWS = 64;
/** A backup with at most this many messages is always updated in place. */
const REBUILD_THRESHOLD_ROWS = 1_000;
/** Every replicated insert changes these tables. The query finds the other changes of the node's metadata. */
const POSITION_TABLES = [CURSORS_TABLE, ORIGINS_TABLE, IDS_TABLE, NODE_TABLE];
const CHANGED_METADATA_SQL =
  `SELECT 1 FROM (SELECT * FROM main.${NODE_TABLE} UNION ALL SELECT * FROM kept.${NODE_TABLE})
  WHERE name NOT GLOB 'last id *' AND name NOT GLOB 'id origins *' AND name <> 'watched at'
  GROUP BY name, value HAVING count(*) = 1`;

/** Lists the internal tables that exist. A backup written by an older version may lack some. */
export function listInternalTables(db: Database): string[] {
  const names = INTERNAL_TABLES.map(quoteString).join();
  const existing = db.prepare(`SELECT name FROM main.sqlite_schema WHERE type = 'table' AND name IN (${names})`).all()
    .flat();
  return INTERNAL_TABLES.filter((name) => existing.includes(name));
}

/** Lists the tables to back up. The change feed is omitted, so its consumers are told to start over after a restore. */
function listBackupTables(db: Database): string[] {
  return listInternalTables(db).filter((name) => id(name) !== CHANGE_FEED_TABLE);
}

/**
 * Updates the backup at `path`. A missing, damaged or incompatible backup is rebuilt in a temporary file and then
 * replaced atomically.
 * @param isIncremental True if this process has written the backup before, so all rows added since are newer than the
 * rows in the backup.
 * @param ignoresCursors True to write nothing if only the cursors and the highest IDs have changed.
 */
export function backUpInternalTables(db: Database, path: string, isIncremental: boolean, ignoresCursors = false): void {
  const isAttachAllowed = canAttach(db);
  try {
    const isReusable = isAttachAllowed && existsSync(path) && (isIncremental || isCompatible(db, path));
    const update = () => !isMostlyObsolete(db) && syncTables(db, isIncremental, ignoresCursors);
    if (isReusable && withAttachedBackup(db, path, update)) return;
  } catch (error) {
    // Rebuild after an I/O error too, because it may be a permanent fault of the backup file.
    if (["busy", "full"].includes(sqliteProblem(error))) throw error;
  }
  const temporary = `${path}.new`;
  createBackupFile(db, temporary, !isAttachAllowed);
  if (isAttachAllowed) {
    withAttachedBackup(db, temporary, () => {
      db.exec("PRAGMA kept.journal_mode = OFF; PRAGMA kept.synchronous = OFF");
      return syncTables(db, false);
    });
  }
  // SQLite would apply a journal left by the damaged backup to the new file.
  rmSync(`${path}-journal`, { force: true });
  renameDurably(temporary, path);
}

/** Throws if a schema tool has just dropped the internal tables, so that the previous backup is not overwritten. */
function requireTables(db: Database): void {
  const existing = listInternalTables(db);
  if (CORE_TABLES.some((name) => !existing.includes(name))) {
    throw new Error("Marmot's internal tables are missing");
  }
}

/** Returns true if ATTACH is available. Deno allows it only in programs that have all permissions. */
function canAttach(db: Database): boolean {
  const attach = () => withAttachedBackup(db, ":memory:", () => true);
  return unlessFailing(attach, (error) => /too many attached/.test(String(error))) ?? false;
}

/** Creates a database file with the internal tables, which are left empty unless `withRows` is true. */
function createBackupFile(db: Database, path: string, withRows: boolean): void {
  rmSync(path, { force: true });
  using copy = openDatabase(path);
  copy.exec(`PRAGMA encoding = '${readEncoding(db)}'; PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF`);
  transaction(copy, "IMMEDIATE", () => {
    createInternalTables(copy, new Map());
    if (withRows) transaction(db, "DEFERRED", () => copyRows(db, copy));
  });
}

/** Copies the internal tables row by row, which is ten times slower than copying within SQLite. */
export function copyRows(from: Database, to: Database): void {
  requireTables(from);
  for (const table of listBackupTables(from)) {
    const columns = readColumns(from, table);
    const into = `INSERT INTO main.${id(table)}(${columns.join()}) VALUES (${columns.map(() => "?").join()})`;
    const insert = to.prepare(into);
    const rows = `SELECT ${columns.join()} FROM main.${id(table)}`;
    if (!MESSAGE_TABLES.has(id(table))) {
      for (const row of from.prepare(rows).all()) insert.run(...row);
      continue;
    }
    const next = from.prepare(`${rows} WHERE id > ? ORDER BY id LIMIT ${COPY_BATCH_ROWS}`);
    for (let batch = next.all(0n); batch.length > 0; batch = next.all(batch.at(-1)![0]!)) {
      for (const row of batch) insert.run(...row);
    }
  }
}

/**
 * Runs `body` with the backup attached as the schema `kept`. Attaching the database to the backup instead would open
 * the database file again, which Marmot would mistake for application activity.
 */
function withAttachedBackup<T>(db: Database, path: string, body: () => T): T {
  db.prepare("ATTACH ? AS kept").run(path);
  try {
    return body();
  } finally {
    db.exec("DETACH kept");
  }
}

/** Returns true if the backup has all current columns and the same text encoding, which ATTACH requires. */
function isCompatible(db: Database, path: string): boolean {
  using copy = openDatabase(path, { readOnly: true });
  return readEncoding(copy) === readEncoding(db) && listInternalTables(db).every((table) => {
    const backupColumns = readColumns(copy, table);
    return readColumns(db, table).every((column) => backupColumns.includes(column));
  });
}

function readEncoding(db: Database): string {
  return String(db.prepare("PRAGMA encoding").get()![0]);
}

function readColumns(db: Database, table: string): string[] {
  return db.prepare("SELECT name FROM pragma_table_info(?, 'main')").all(table).map(([name]) => id(String(name)));
}

/** Counts a table's rows in the database and in the backup. This is fast because SQLite counts whole tables by page. */
function countRows(db: Database, table: string): [here: number, there: number] {
  const count = (schema: string) => `(SELECT count(*) FROM ${schema}.${table})`;
  const [source, backup] = db.prepare(`SELECT ${count("main")}, ${count("kept")}`).get()!;
  return [Number(source), Number(backup)];
}

/**
 * Returns true if most messages in the backup have since been applied. Rebuilding the backup is then faster than
 * deleting them, and shrinks the file.
 */
function isMostlyObsolete(db: Database): boolean {
  const counts = [...MESSAGE_TABLES.keys()].map((table) => countRows(db, table));
  const [source, backup] = [0, 1].map((side) => sum(counts.map((count) => count[side]!)));
  return backup! > REBUILD_THRESHOLD_ROWS && 2 * source! < backup!;
}

/** Updates all tables of the attached backup in one transaction. */
function syncTables(db: Database, isIncremental: boolean, ignoresCursors = false): true {
  const isPosition = (table: string) => POSITION_TABLES.includes(id(table));
  const countChanges = () => db.prepare("SELECT total_changes()").get()![0];
  const before = countChanges();
  const isUnchanged = () => countChanges() === before && db.prepare(CHANGED_METADATA_SQL).get() === undefined;
  return transaction(db, "DEFERRED", () => {
    requireTables(db);
    for (const table of listBackupTables(db).sort((a, b) => Number(isPosition(a)) - Number(isPosition(b)))) {
      if (ignoresCursors && isPosition(table) && isUnchanged()) break;
      const group = isIncremental ? MESSAGE_TABLES.get(id(table)) : undefined;
      if (group === undefined || !syncMessageTable(db, table, group)) syncByComparison(db, table, isIncremental);
    }
    return true;
  });
}

/** Updates a table by comparing all rows, which takes a tenth of the time needed to rewrite them. */
function syncByComparison(db: Database, table: string, isIncremental: boolean): void {
  const columns = readColumns(db, table);
  const hasRowid = Number(db.prepare("SELECT wr FROM pragma_table_list(?) WHERE schema = 'main'").get(table)![0]) === 0;
  const keys = db.prepare("SELECT name FROM pragma_table_info(?, 'main') WHERE pk > 0").all(table);
  const key = hasRowid ? ["rowid"] : keys.map(([name]) => id(String(name)));
  const [source, backup] = [`main.${id(table)} AS here`, `kept.${id(table)} AS there`];
  const sameKey = key.map((column) => `here.${column} = there.${column}`).join(" AND ");
  const compared = (cell: string, column: string) =>
    isIncremental && LARGE_CONFLICT_COLUMNS.includes(column) ? `length(${cell})` : cell;
  const rowSql = (side: string) => `(${columns.map((column) => compared(`${side}.${column}`, column)).join()})`;
  const unchangedRow = `SELECT 1 FROM ${source} WHERE ${sameKey} AND ${rowSql("here")} IS ${rowSql("there")}`;
  db.prepare(`DELETE FROM ${backup} WHERE NOT EXISTS (${unchangedRow})`).run();
  const all = [...new Set([...key, ...columns])].join();
  const missing = `SELECT ${all} FROM ${source} WHERE NOT EXISTS (SELECT 1 FROM ${backup} WHERE ${sameKey})`;
  db.prepare(`INSERT INTO kept.${id(table)}(${all}) ${missing}`).run();
}

/**
 * Updates a message table by reading only the added and deleted rows.
 * @returns False if a full comparison is still needed, for example because an application table was renamed.
 */
function syncMessageTable(db: Database, table: string, group: string): boolean {
  const [source, backup] = [`main.${id(table)}`, `kept.${id(table)}`];
  // Find the newest row that is the same on both sides, because IDs are reused after the newest rows are deleted.
  const [last] = db.prepare(
    `SELECT here.id FROM ${source} AS here CROSS JOIN ${backup} AS there ON there.id = here.id
    WHERE (here.origin, here.frame) IS (there.origin, there.frame) ORDER BY here.id DESC LIMIT 1`,
  ).get() ?? [0n];
  db.prepare(`DELETE FROM ${backup} WHERE id > ?`).run(last!);
  const next = db.prepare(`SELECT min(${group}) FROM ${backup} WHERE ${group} > ?`);
  const newest = `SELECT max(id) FROM ${backup} WHERE ${group} = ?1`;
  const moved = db.prepare(`SELECT 1 FROM ${source} WHERE id = (${newest}) AND ${group} <> ?1`);
  const oldest = `ifnull((SELECT min(id) FROM ${source} WHERE ${group} = ?1), ${MAX_ROWID})`;
  const remove = db.prepare(`DELETE FROM ${backup} WHERE ${group} = ?1 AND id < ${oldest}`);
  for (let [name] = next.get("")!; name !== null; [name] = next.get(name!)!) {
    if (moved.get(name!) !== undefined) return false;
    remove.run(name!);
  }
  const columns = readColumns(db, table).join();
  db.prepare(`INSERT INTO ${backup}(${columns}) SELECT ${columns} FROM ${source} WHERE id > ?`).run(last!);
  const [rows, copied] = countRows(db, id(table));
  return rows === copied;
}
