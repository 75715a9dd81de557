/**
 * Maintains a backup of Marmot's internal tables in a separate database file.
 * Updates are incremental because there may be millions of parked changes. Each update is one transaction on the
 * backup, so a crash leaves the previous backup intact.
 */
import { closeSync, existsSync, fsyncSync, openSync, renameSync, rmSync } from "node:fs";
import type { Database } from "../../core/database_interface.ts";
import { openDatabase, sqliteProblem, transaction } from "../driver/connection.ts";
import { ARRIVED, CORE_TABLES, createOwnTables, OWN_TABLES, PARKED, PARTS } from "../catalog/internal_tables.ts";
import { id } from "../driver/quote.ts";

/**
 * Maps the tables that store whole messages to their grouping column. New rows have higher IDs, and within a group the
 * oldest rows are deleted first.
 */
const APPENDED = new Map([[PARKED, "table_name"], [PARTS, "origin"]]);
/**
 * Conflict log columns that can hold up to 64 MB. Incremental updates compare only their length, because a conflict
 * with different content also has a different timestamp.
 */
const SIDES = ["winner", "loser"].map(id);
/** Number of messages that `copyRows` reads at a time. */
const PIECE_ROWS = 64;
/** A backup with at most this many messages is always updated in place. */
const MANY_ROWS = 1_000;
const MOST_ROWS = 2n ** 63n - 1n;

/** Lists the internal tables that exist. A backup written by an older version may lack some. */
export function ownTables(db: Database): string[] {
  const there = db.prepare("SELECT name FROM main.sqlite_schema WHERE type = 'table'").all().flat();
  return OWN_TABLES.filter((name) => there.includes(name));
}

/** Lists the tables to back up. The change feed is omitted, so its consumers are told to start over after a restore. */
function copiedTables(db: Database): string[] {
  return ownTables(db).filter((name) => id(name) !== ARRIVED);
}

/**
 * Updates the backup at `path`. A missing, damaged or incompatible backup is rebuilt in a temporary file and then
 * replaced atomically.
 * @param isIncremental True if this process has written the backup before, so all rows added since are newer than the
 * rows in the backup.
 */
export function copyOwnTables(db: Database, path: string, isFollowed: boolean): void {
  const attaches = mayAttach(db);
  try {
    const isUsed = attaches && existsSync(path) && (isFollowed || fits(db, path));
    if (isUsed && withCopy(db, path, () => !isMostlyGone(db) && follow(db, isFollowed))) return;
  } catch (error) {
    // Rebuild after an I/O error too, because it may be a permanent fault of the backup file.
    if (["busy", "full"].includes(sqliteProblem(error))) throw error;
  }
  const draft = `${path}.new`;
  makeDraft(db, draft, !attaches);
  if (attaches) {
    withCopy(db, draft, () => {
      db.exec("PRAGMA kept.journal_mode = OFF; PRAGMA kept.synchronous = OFF");
      return follow(db, false);
    });
  }
  flush(draft);
  // SQLite would apply a journal left by the damaged backup to the new file.
  rmSync(`${path}-journal`, { force: true });
  renameSync(draft, path);
}

/** Syncs a file while no lock is held. Otherwise the next update would have to sync it inside its transaction. */
function flush(path: string): void {
  const file = openSync(path, "r+");
  try {
    fsyncSync(file);
  } finally {
    closeSync(file);
  }
}

/** Throws if a schema tool has just dropped the internal tables, so that the previous backup is not overwritten. */
function requireTables(db: Database): void {
  if (CORE_TABLES.some((name) => !ownTables(db).includes(name))) {
    throw new Error("Marmot's internal tables are missing");
  }
}

/** Returns true if ATTACH is available. Deno allows it only in programs that have all permissions. */
function mayAttach(db: Database): boolean {
  try {
    return withCopy(db, ":memory:", () => true);
  } catch (error) {
    if (/too many attached/.test(String(error))) return false;
    throw error;
  }
}

/** Creates a database file with the internal tables, which are left empty unless `withRows` is true. */
function makeDraft(db: Database, path: string, withRows: boolean): void {
  rmSync(path, { force: true });
  const copy = openDatabase(path);
  try {
    copy.exec(`PRAGMA encoding = '${encodingOf(db)}'; PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF`);
    transaction(copy, "IMMEDIATE", () => {
      createOwnTables(copy, new Map());
      if (withRows) transaction(db, "DEFERRED", () => copyRows(db, copy));
    });
  } finally {
    copy.close();
  }
}

/** Copies the internal tables row by row, which is ten times slower than copying within SQLite. */
export function copyRows(from: Database, to: Database): void {
  requireTables(from);
  for (const table of copiedTables(from)) {
    const columns = columnsOf(from, table);
    const into = `INSERT INTO main.${id(table)}(${columns.join()}) VALUES (${columns.map(() => "?").join()})`;
    const insert = to.prepare(into);
    const rows = `SELECT ${columns.join()} FROM main.${id(table)}`;
    if (!APPENDED.has(id(table))) {
      for (const row of from.prepare(rows).all()) insert.run(...row);
      continue;
    }
    const next = from.prepare(`${rows} WHERE id > ? ORDER BY id LIMIT ${PIECE_ROWS}`);
    for (let piece = next.all(0n); piece.length > 0; piece = next.all(piece.at(-1)![0]!)) {
      for (const row of piece) insert.run(...row);
    }
  }
}

/**
 * Runs `body` with the backup attached as the schema `kept`. Attaching the database to the backup instead would open
 * the database file again, which Marmot would mistake for application activity.
 */
function withCopy<T>(db: Database, path: string, body: () => T): T {
  db.prepare("ATTACH ? AS kept").run(path);
  try {
    return body();
  } finally {
    db.exec("DETACH kept");
  }
}

/** Returns true if the backup has all current columns and the same text encoding, which ATTACH requires. */
function fits(db: Database, path: string): boolean {
  const copy = openDatabase(path, { readOnly: true });
  try {
    return encodingOf(copy) === encodingOf(db) && ownTables(db).every((table) => {
      const there = columnsOf(copy, table);
      return columnsOf(db, table).every((column) => there.includes(column));
    });
  } finally {
    copy.close();
  }
}

function encodingOf(db: Database): string {
  return String(db.prepare("PRAGMA encoding").get()![0]);
}

function columnsOf(db: Database, table: string): string[] {
  return db.prepare("SELECT name FROM pragma_table_info(?, 'main')").all(table).map(([name]) => id(String(name)));
}

/** Counts a table's rows in the database and in the backup. This is fast because SQLite counts whole tables by page. */
function countRows(db: Database, table: string): [here: number, there: number] {
  const count = (schema: string) => `(SELECT count(*) FROM ${schema}.${table})`;
  const [here, there] = db.prepare(`SELECT ${count("main")}, ${count("kept")}`).get()!;
  return [Number(here), Number(there)];
}

/**
 * Returns true if most messages in the backup have since been applied. Rebuilding the backup is then faster than
 * deleting them, and shrinks the file.
 */
function isMostlyGone(db: Database): boolean {
  const counts = [...APPENDED.keys()].map((table) => countRows(db, table));
  const [here, there] = [0, 1].map((side) => counts.reduce((sum, count) => sum + count[side]!, 0));
  return there! > MANY_ROWS && 2 * here! < there!;
}

/** Updates all tables of the attached backup in one transaction. */
function follow(db: Database, isFollowed: boolean): true {
  return transaction(db, "DEFERRED", () => {
    requireTables(db);
    for (const table of copiedTables(db)) {
      const group = isFollowed ? APPENDED.get(id(table)) : undefined;
      if (group === undefined || !followAppended(db, table, group)) followAll(db, table, isFollowed);
    }
    return true;
  });
}

/** Updates a table by comparing all rows, which takes a tenth of the time needed to rewrite them. */
function followAll(db: Database, table: string, isFollowed: boolean): void {
  const columns = columnsOf(db, table);
  const hasRowid = Number(db.prepare("SELECT wr FROM pragma_table_list(?) WHERE schema = 'main'").get(table)![0]) === 0;
  const keys = db.prepare("SELECT name FROM pragma_table_info(?, 'main') WHERE pk > 0").all(table);
  const key = hasRowid ? ["rowid"] : keys.map(([name]) => id(String(name)));
  const [here, there] = [`main.${id(table)} AS here`, `kept.${id(table)} AS there`];
  const isSame = key.map((column) => `here.${column} = there.${column}`).join(" AND ");
  const compared = (cell: string, column: string) => isFollowed && SIDES.includes(column) ? `length(${cell})` : cell;
  const rowOf = (side: string) => `(${columns.map((column) => compared(`${side}.${column}`, column)).join()})`;
  const isThere = `SELECT 1 FROM ${here} WHERE ${isSame} AND ${rowOf("here")} IS ${rowOf("there")}`;
  db.prepare(`DELETE FROM ${there} WHERE NOT EXISTS (${isThere})`).run();
  const all = [...new Set([...key, ...columns])].join();
  const missing = `SELECT ${all} FROM ${here} WHERE NOT EXISTS (SELECT 1 FROM ${there} WHERE ${isSame})`;
  db.prepare(`INSERT INTO kept.${id(table)}(${all}) ${missing}`).run();
}

/**
 * Updates a message table by reading only the added and deleted rows.
 * @returns False if a full comparison is still needed, for example because an application table was renamed.
 */
function followAppended(db: Database, table: string, group: string): boolean {
  const [here, there] = [`main.${id(table)}`, `kept.${id(table)}`];
  // Find the newest row that is the same on both sides, because IDs are reused after the newest rows are deleted.
  const [last] = db.prepare(
    `SELECT here.id FROM ${here} AS here CROSS JOIN ${there} AS there ON there.id = here.id
    WHERE (here.origin, here.frame) IS (there.origin, there.frame) ORDER BY here.id DESC LIMIT 1`,
  ).get() ?? [0n];
  db.prepare(`DELETE FROM ${there} WHERE id > ?`).run(last!);
  const next = db.prepare(`SELECT min(${group}) FROM ${there} WHERE ${group} > ?`);
  const newest = `SELECT max(id) FROM ${there} WHERE ${group} = ?1`;
  const moved = db.prepare(`SELECT 1 FROM ${here} WHERE id = (${newest}) AND ${group} <> ?1`);
  const oldest = `ifnull((SELECT min(id) FROM ${here} WHERE ${group} = ?1), ${MOST_ROWS})`;
  const remove = db.prepare(`DELETE FROM ${there} WHERE ${group} = ?1 AND id < ${oldest}`);
  for (let [name] = next.get("")!; name !== null; [name] = next.get(name!)!) {
    if (moved.get(name!) !== undefined) return false;
    remove.run(name!);
  }
  const columns = columnsOf(db, table).join();
  db.prepare(`INSERT INTO ${there}(${columns}) SELECT ${columns} FROM ${here} WHERE id > ?`).run(last!);
  const [rows, copied] = countRows(db, id(table));
  return rows === copied;
}
