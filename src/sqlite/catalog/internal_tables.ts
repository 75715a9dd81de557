/** Marmot's own tables in the replicated database, besides the change logs. */
import type { Database } from "../../core/database_interface.ts";
import { fold, id } from "../driver/quote.ts";
import { PREFIX } from "./introspect.ts";

/**
 * Raised when an older Marmot could not read what this one writes. 3: the newest row of a
 * change log may be a bookmark, and triggers mark columns that are gone.
 */
export const FORMAT = 3;

const TABLES: Record<string, string> = {
  /** facts about this node: format, id, shards */
  node: "(name TEXT PRIMARY KEY, value) WITHOUT ROWID",
  /** cursor of each shard, and the identity of the message it stands at */
  cursors: "(shard INTEGER PRIMARY KEY, cursor INTEGER NOT NULL, digest TEXT, time INTEGER)",
  /** last accepted message of each origin: the acceptance rule's memory */
  origins:
    "(shard INTEGER, origin TEXT, nonce TEXT, epoch INTEGER, number INTEGER, PRIMARY KEY (shard, origin)) WITHOUT ROWID",
  /** accepted parts of batches whose last part has not come yet */
  parts: "(id INTEGER PRIMARY KEY, shard INTEGER, origin TEXT, continues INTEGER, base INTEGER, frame BLOB)",
  /**
   * accepted changes that wait for this node's schema, in order; `outlived` if their origin had a schema by then that was known
   * here; `pending` are those of this node whose entries were there when they came back
   */
  parked:
    "(id INTEGER PRIMARY KEY, table_name TEXT, origin TEXT, outlived INTEGER, changes INTEGER, reason TEXT, frame BLOB, pending INTEGER)",
  /** every table this node ever had, with the shape that its change log has now, and the name its rows are hashed under */
  tables: "(name TEXT PRIMARY KEY, state TEXT, renamed_to TEXT, shape TEXT, home TEXT) WITHOUT ROWID",
  /**
   * every column a captured table ever had; `fill` is what a migration here gave to most rows in it; entries up to `filled_to`
   * were made before it was there; `affinities` those that it had, one after the other
   */
  columns:
    "(table_name TEXT, name TEXT, renamed_to TEXT, fill, filled_to INTEGER, affinities TEXT, PRIMARY KEY (table_name, name)) WITHOUT ROWID",
  /** of each table with AUTOINCREMENT the highest id ever seen, by folded name */
  ids: "(name TEXT PRIMARY KEY, highest INTEGER) WITHOUT ROWID",
  /** every fingerprint a captured table ever had, and the UNIQUE constraints that it had then */
  fingerprints:
    "(table_name TEXT, fingerprint TEXT, uniques TEXT, PRIMARY KEY (table_name, fingerprint)) WITHOUT ROWID",
  /**
   * tables that were written to without triggers, and are to be compared with another node's; entries up to `logged` were
   * made before the triggers were there again, and it was `emptied` if it had no rows then
   */
  gaps:
    "(table_name TEXT, shard INTEGER, id TEXT, logged INTEGER, emptied INTEGER, PRIMARY KEY (table_name, shard)) WITHOUT ROWID",
  /** some rows of each table: see samples.ts */
  samples: "(table_name TEXT PRIMARY KEY, rows BLOB) WITHOUT ROWID",
  /** changes that lost against later ones, which had not seen them: see conflicts.ts */
  conflicts:
    "(id TEXT PRIMARY KEY, time INTEGER, table_name TEXT, kind TEXT, winner_node TEXT, loser_node TEXT, winner BLOB, loser BLOB, sent INTEGER)",
  /** rows that other nodes changed, by transaction, while somebody wants to know: see arrivals.ts */
  arrived: "(id INTEGER PRIMARY KEY, frame BLOB)",
  /** what nodes have asked about their gaps, and the place of that in the stream */
  questions:
    "(shard INTEGER, origin TEXT, table_name TEXT, id TEXT, sequence INTEGER, PRIMARY KEY (shard, origin, table_name)) WITHOUT ROWID",
  /** the last word on each row since a question; `uniques` are the UNIQUE values that it gave */
  words:
    "(shard INTEGER, asker TEXT, table_name TEXT, row TEXT, origin TEXT, uniques TEXT, PRIMARY KEY (shard, asker, table_name, row)) WITHOUT ROWID",
};

export const OWN_TABLES: readonly string[] = Object.keys(TABLES).map((name) => PREFIX + name);
/** A database has had these for as long as there are formats that can be opened. */
export const CORE_TABLES = ["node", "cursors", "origins", "parts", "parked", "tables"].map((name) => PREFIX + name);

export const NODE_TABLE = `"${PREFIX}node"`;
export const CURSORS = `"${PREFIX}cursors"`;
export const ORIGINS = `"${PREFIX}origins"`;
export const PARTS = `"${PREFIX}parts"`;
export const PARKED = `"${PREFIX}parked"`;
export const TABLES_TABLE = `"${PREFIX}tables"`;
export const COLUMNS = `"${PREFIX}columns"`;
export const IDS = `"${PREFIX}ids"`;
export const FINGERPRINTS = `"${PREFIX}fingerprints"`;
export const CONFLICTS = `"${PREFIX}conflicts"`;
export const ARRIVED = `"${PREFIX}arrived"`;
export const SAMPLES = `"${PREFIX}samples"`;
export const GAPS = `"${PREFIX}gaps"`;
export const QUESTIONS = `"${PREFIX}questions"`;
export const WORDS = `"${PREFIX}words"`;

/** Columns that tables made by an older Marmot don't have. */
const ADDED: readonly (readonly [table: string, column: string, type: string])[] = [
  ["parked", "pending", "INTEGER"],
  ["tables", "home", "TEXT"],
  ["columns", "filled_to", "INTEGER"],
  ["columns", "affinities", "TEXT"],
  ["fingerprints", "uniques", "TEXT"],
];

/** Gives the tables that are there the columns of today. */
export function addOwnColumns(db: Database): void {
  for (const [name, column, type] of ADDED) {
    const columns = db.prepare(`SELECT name FROM pragma_table_info('${PREFIX}${name}', 'main')`).all().flat();
    if (columns.length === 0 || columns.includes(column)) continue;
    db.exec(`ALTER TABLE main."${PREFIX}${name}" ADD COLUMN ${column} ${type}`);
  }
}

/** Makes what is missing; `own` are the folded names of the tables that are there. */
export function createOwnTables(db: Database, own: ReadonlyMap<string, unknown>): void {
  addOwnColumns(db);
  for (const [name, columns] of Object.entries(TABLES)) {
    if (own.has(fold(PREFIX + name))) continue;
    db.exec(`CREATE TABLE "${PREFIX}${name}"${columns}`);
    if (name !== "parked") continue;
    db.exec(`CREATE INDEX "${PREFIX}parked_order" ON "${PREFIX}parked"(table_name)`);
    db.exec(`CREATE INDEX "${PREFIX}parked_fitting" ON "${PREFIX}parked"(table_name, origin) WHERE outlived`);
  }
}

export function readFact(db: Database, name: string): string | undefined {
  const row = db.prepare(`SELECT value FROM ${NODE_TABLE} WHERE name = ?`).get(name);
  return row === undefined ? undefined : String(row[0]);
}

export function writeFact(db: Database, name: string, value: string): void {
  db.prepare(`INSERT INTO ${NODE_TABLE} VALUES (?, ?) ON CONFLICT (name) DO UPDATE SET value = excluded.value`).run(
    name,
    value,
  );
}

/** Does this database belong to a node, or did it ever? */
export function hasOwnTables(db: Database): boolean {
  return db.prepare("SELECT 1 FROM main.sqlite_schema WHERE name = ?").get(`${PREFIX}node`) !== undefined;
}

/** The application's objects as they were written; two texts differ when one of them was changed. */
export function textOfSchema(db: Database): string {
  const objects = db.prepare("SELECT name, sql FROM main.sqlite_schema WHERE name NOT GLOB ? ORDER BY name");
  return objects.all(`${PREFIX}*`).join("\n");
}

/** Fact: when a restore was tried last, and succeeded */
export const RESTORED = "restored";
/** Facts about restores of the cluster: see restores.ts */
export const RESTORES = "restores";
export const BEFORE_RESTORES = "before restores";
/** … that began anywhere, and were passed: a copy knows them, too */
export const PASSED_RESTORES = "passed restores";

/** What a clone must not have: it becomes a node of its own, and keeps only how the cluster is laid out. */
export function forgetIdentity(db: Database): void {
  const own = ["id", "lane", RESTORED, RESTORES, BEFORE_RESTORES].map((name) => `'${name}'`);
  db.exec(`DELETE FROM ${NODE_TABLE} WHERE name IN (${own.join(", ")})`);
  // nobody asks the new node yet; one made by an older Marmot has no such table
  const isThere = db.prepare("SELECT 1 FROM main.sqlite_schema WHERE name = ?").get(`${PREFIX}arrived`) !== undefined;
  if (isThere) db.exec(`DELETE FROM ${ARRIVED}`);
}

/** Drops every trigger and table of Marmot. @returns their names */
export function removeAll(db: Database): string[] {
  const mine = "name LIKE '\\_\\_marmot\\_\\_%' ESCAPE '\\'";
  const objects = db.prepare(
    `SELECT type, name FROM main.sqlite_schema WHERE type IN ('trigger', 'table') AND ${mine} ORDER BY type DESC, name`,
  ).all();
  for (const [type, name] of objects) db.exec(`DROP ${type === "trigger" ? "TRIGGER" : "TABLE"} ${id(String(name))}`);
  return objects.map(([, name]) => String(name));
}
