/**
 * Writes the copy of Marmot's own tables, and in it only what has changed since the last time: changes that wait for a migration
 * may be millions. SQLite does it in one transaction of the copy, so whoever dies meanwhile leaves it as it was.
 */
import { closeSync, existsSync, fsyncSync, openSync, renameSync, rmSync } from "node:fs";
import type { Database } from "../../core/database_interface.ts";
import { openDatabase, sqliteProblem, transaction } from "../driver/connection.ts";
import { ARRIVED, CORE_TABLES, createOwnTables, OWN_TABLES, PARKED, PARTS } from "../catalog/internal_tables.ts";
import { id } from "../driver/quote.ts";

/**
 * Rows of these hold whole messages. New ones have higher ids, and of all rows that share a value of this column, the oldest go
 * first.
 */
const APPENDED = new Map([[PARKED, "table_name"], [PARTS, "origin"]]);
/** Columns of conflicts, up to 64 MB. A note that says something else has another time, so they need not be read to compare it */
const SIDES = ["winner", "loser"].map(id);
/** Messages that `copyRows` reads at once */
const PIECE_ROWS = 64;
/** Fewer are removed one by one */
const MANY_ROWS = 1_000;
const MOST_ROWS = 2n ** 63n - 1n;

/** Those that are there: a copy may be from before an update. */
export function ownTables(db: Database): string[] {
  const there = db.prepare("SELECT name FROM main.sqlite_schema WHERE type = 'table'").all().flat();
  return OWN_TABLES.filter((name) => there.includes(name));
}

/** Without what arrives: whoever follows that is told to begin anew. */
function copiedTables(db: Database): string[] {
  return ownTables(db).filter((name) => id(name) !== ARRIVED);
}

/**
 * Brings the copy to what the tables say. A missing, damaged or older one is made anew, and takes its place once it is whole.
 * @param isFollowed this process has written it before: then all that came since is newer than what it has
 */
export function copyOwnTables(db: Database, path: string, isFollowed: boolean): void {
  const attaches = mayAttach(db);
  try {
    const isUsed = attaches && existsSync(path) && (isFollowed || fits(db, path));
    if (isUsed && withCopy(db, path, () => !isMostlyGone(db) && follow(db, isFollowed))) return;
  } catch (error) {
    // an I/O error may be the copy's, and last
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
  // of a damaged one: SQLite would take it for the new one's
  rmSync(`${path}-journal`, { force: true });
  renameSync(draft, path);
}

/** Now, that nobody waits for a lock: the next copy would have to do it in its transaction. */
function flush(path: string): void {
  const file = openSync(path, "r+");
  try {
    fsyncSync(file);
  } finally {
    closeSync(file);
  }
}

/** A tool may just have dropped them: then the copy from before is needed. */
function requireTables(db: Database): void {
  if (CORE_TABLES.some((name) => !ownTables(db).includes(name))) throw new Error("there are no tables of Marmot");
}

/** Deno allows it only to programs that may do everything. */
function mayAttach(db: Database): boolean {
  try {
    return withCopy(db, ":memory:", () => true);
  } catch (error) {
    if (/too many attached/.test(String(error))) return false;
    throw error;
  }
}

/** @param withRows otherwise the tables are empty */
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

/** One by one, which takes ten times as long as SQLite does. */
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
 * Runs `body` while the copy is open beside the database, as `kept`. Not the other way round: whoever opens the database is taken
 * for an application.
 */
function withCopy<T>(db: Database, path: string, body: () => T): T {
  db.prepare("ATTACH ? AS kept").run(path);
  try {
    return body();
  } finally {
    db.exec("DETACH kept");
  }
}

/** Has the copy all columns of today? And SQLite opens only files of one encoding beside each other. */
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

/** SQLite counts the rows of a whole table by its pages. */
function countRows(db: Database, table: string): [here: number, there: number] {
  const count = (schema: string) => `(SELECT count(*) FROM ${schema}.${table})`;
  const [here, there] = db.prepare(`SELECT ${count("main")}, ${count("kept")}`).get()!;
  return [Number(here), Number(there)];
}

/** Were most messages laid since? To write the rest anew takes less than to remove them, and the file gets shorter. */
function isMostlyGone(db: Database): boolean {
  const counts = [...APPENDED.keys()].map((table) => countRows(db, table));
  const [here, there] = [0, 1].map((side) => counts.reduce((sum, count) => sum + count[side]!, 0));
  return there! > MANY_ROWS && 2 * here! < there!;
}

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

/** Compares all rows, which takes a tenth of the time that writing them does. */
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
 * Reads no more than what is new, or gone.
 * @returns whether that was all: a table may have been renamed, for one
 */
function followAppended(db: Database, table: string, group: string): boolean {
  const [here, there] = [`main.${id(table)}`, `kept.${id(table)}`];
  // when the newest rows go, their ids are given again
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
