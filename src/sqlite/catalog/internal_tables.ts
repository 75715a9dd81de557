/** Defines the internal tables that Marmot keeps in the replicated database, other than the change logs. */
import type { Database, Statement } from "../../core/database_interface.ts";
import { getOrCreate } from "../../core/maps.ts";
import { isRestrictedId } from "../../core/roles.ts";
import { fold, id } from "../driver/quote.ts";
import { PREFIX } from "./introspect.ts";
import { reconcileTriggers } from "./trigger_writer.ts";

/**
 * The version of the internal storage format. Increase it when an older Marmot could not read what this version writes.
 * Since version 3, the newest row of a change log may be a bookmark, and triggers log a marker for dropped columns.
 * Version 4 adds before-images and the entries of merged updates. Version 5 adds the state of the write lease, without
 * which a node would accept messages that the others reject.
 */
export const FORMAT_VERSION = 5;

const TABLE_DEFINITIONS: Record<string, string> = {
  /** Key-value metadata about this node, such as the format version, node ID and shard count. */
  node: "(name TEXT PRIMARY KEY, value) WITHOUT ROWID",
  /** Each shard's cursor, and the identity of the message at that position. */
  cursors: "(shard INTEGER PRIMARY KEY, cursor INTEGER NOT NULL, digest TEXT, time INTEGER)",
  /** The last accepted message from each origin, which the acceptance rule checks new messages against. */
  origins:
    "(shard INTEGER, origin TEXT, nonce TEXT, epoch INTEGER, number INTEGER, PRIMARY KEY (shard, origin)) WITHOUT ROWID",
  /** The accepted parts of batches whose last part has not arrived yet. */
  parts: "(id INTEGER PRIMARY KEY, shard INTEGER, origin TEXT, continues INTEGER, base INTEGER, frame BLOB)",
  /**
   * Parked changes: accepted changes that wait, in order, for a schema change on this node. `outlived` is set if their
   * origin had since moved to a schema that is known here. `pending` marks this node's own changes whose log entries
   * still existed when they were read back.
   */
  parked:
    "(id INTEGER PRIMARY KEY, table_name TEXT, origin TEXT, outlived INTEGER, changes INTEGER, reason TEXT, frame BLOB, pending INTEGER)",
  /**
   * Every table that this node has had, with its change log's current shape. Rows are hashed under the name in `home`.
   */
  tables: "(name TEXT PRIMARY KEY, state TEXT, renamed_to TEXT, shape TEXT, home TEXT) WITHOUT ROWID",
  /**
   * Every column that a captured table has had. `fill` is the value that a local migration gave to most rows. Entries
   * up to `filled_to` were logged before the column existed. `affinities` lists the column's affinities in
   * chronological order.
   */
  columns:
    "(table_name TEXT, name TEXT, renamed_to TEXT, fill, filled_to INTEGER, affinities TEXT, PRIMARY KEY (table_name, name)) WITHOUT ROWID",
  /** The highest ID ever seen in each AUTOINCREMENT table, by case-folded table name. */
  ids: "(name TEXT PRIMARY KEY, highest INTEGER) WITHOUT ROWID",
  /** Every fingerprint that a captured table has had, with the UNIQUE constraints at that time. */
  fingerprints:
    "(table_name TEXT, fingerprint TEXT, uniques TEXT, PRIMARY KEY (table_name, fingerprint)) WITHOUT ROWID",
  /**
   * Capture gaps: tables that were written without triggers and must be compared with another node. Entries up to
   * `logged` predate the reinstallation of the triggers. `emptied` is set if the table had no rows at that time.
   */
  gaps:
    "(table_name TEXT, shard INTEGER, id TEXT, logged INTEGER, emptied INTEGER, PRIMARY KEY (table_name, shard)) WITHOUT ROWID",
  /** Sample rows of each table. See metadata/row_samples.ts. */
  samples: "(table_name TEXT PRIMARY KEY, rows BLOB) WITHOUT ROWID",
  /** Changes that were overwritten by later concurrent changes. See metadata/conflicts.ts. */
  conflicts:
    "(id TEXT PRIMARY KEY, time INTEGER, table_name TEXT, kind TEXT, winner_node TEXT, loser_node TEXT, winner BLOB, loser BLOB, sent INTEGER)",
  /** The change feed: rows changed by other nodes, grouped by transaction. See writer/change_feed_table.ts. */
  arrived: "(id INTEGER PRIMARY KEY, frame BLOB)",
  /** The repair requests that nodes have published for their capture gaps, with their stream positions. */
  questions:
    "(shard INTEGER, origin TEXT, table_name TEXT, id TEXT, sequence INTEGER, PRIMARY KEY (shard, origin, table_name)) WITHOUT ROWID",
  /** The last write to each row since a repair request. `uniques` holds the UNIQUE values that it wrote. */
  words:
    "(shard INTEGER, asker TEXT, table_name TEXT, row TEXT, origin TEXT, uniques TEXT, PRIMARY KEY (shard, asker, table_name, row)) WITHOUT ROWID",
};

export const INTERNAL_TABLES: readonly string[] = Object.keys(TABLE_DEFINITIONS).map((name) => PREFIX + name);
/** The tables that exist in every supported format version. */
export const CORE_TABLES = ["node", "cursors", "origins", "parts", "parked", "tables"].map((name) => PREFIX + name);

export const NODE_TABLE = `"${PREFIX}node"`;
export const CURSORS_TABLE = `"${PREFIX}cursors"`;
export const ORIGINS_TABLE = `"${PREFIX}origins"`;
export const PARTS_TABLE = `"${PREFIX}parts"`;
export const PARKED_TABLE = `"${PREFIX}parked"`;
export const TABLES_TABLE = `"${PREFIX}tables"`;
export const COLUMNS_TABLE = `"${PREFIX}columns"`;
export const IDS_TABLE = `"${PREFIX}ids"`;
export const FINGERPRINTS_TABLE = `"${PREFIX}fingerprints"`;
export const CONFLICTS_TABLE = `"${PREFIX}conflicts"`;
export const CHANGE_FEED_TABLE = `"${PREFIX}arrived"`;
export const SAMPLES_TABLE = `"${PREFIX}samples"`;
export const GAPS_TABLE = `"${PREFIX}gaps"`;
export const REPAIR_REQUESTS_TABLE = `"${PREFIX}questions"`;
export const LAST_WRITES_TABLE = `"${PREFIX}words"`;

/** Columns that are missing from tables created by older Marmot versions. */
const ADDED_COLUMNS: readonly (readonly [table: string, column: string, type: string])[] = [
  ["parked", "pending", "INTEGER"],
  ["tables", "home", "TEXT"],
  ["columns", "filled_to", "INTEGER"],
  ["columns", "affinities", "TEXT"],
  ["fingerprints", "uniques", "TEXT"],
];

/** Upgrades the existing internal tables by adding any missing columns. */
export function upgradeInternalTables(db: Database): void {
  for (const [name, column, type] of ADDED_COLUMNS) {
    const columns = db.prepare(`SELECT name FROM pragma_table_info('${PREFIX}${name}', 'main')`).all().flat();
    if (columns.length === 0 || columns.includes(column)) continue;
    db.exec(`ALTER TABLE main."${PREFIX}${name}" ADD COLUMN ${column} ${type}`);
  }
}

/** Creates missing internal tables and columns. `existing` has the case-folded names of the existing tables. */
export function createInternalTables(db: Database, existing: Pick<ReadonlySet<string>, "has">): void {
  upgradeInternalTables(db);
  for (const [name, columns] of Object.entries(TABLE_DEFINITIONS)) {
    if (existing.has(fold(PREFIX + name))) continue;
    db.exec(`CREATE TABLE "${PREFIX}${name}"${columns}`);
    if (name !== "parked") continue;
    db.exec(`CREATE INDEX "${PREFIX}parked_order" ON "${PREFIX}parked"(table_name)`);
    db.exec(`CREATE INDEX "${PREFIX}parked_fitting" ON "${PREFIX}parked"(table_name, origin) WHERE outlived`);
  }
}

const metadataQueries = new WeakMap<Database, Statement>();

export function readMetadata(db: Database, name: string): string | undefined {
  const prepare = () => db.prepare(`SELECT value FROM ${NODE_TABLE} WHERE name = ?`);
  const row = getOrCreate(metadataQueries, db, prepare).get(name);
  return row === undefined ? undefined : String(row[0]);
}

export function writeMetadata(db: Database, name: string, value: string): void {
  // Some callers write outside a transaction, which would otherwise provide this protection.
  const release = db.walGuard?.protect();
  try {
    db.prepare(`INSERT INTO ${NODE_TABLE} VALUES (?, ?) ON CONFLICT (name) DO UPDATE SET value = excluded.value`)
      .run(name, value);
  } finally {
    release?.();
  }
}

/** Returns true if the database belongs to a node or did in the past. */
export function hasInternalTables(db: Database): boolean {
  return hasObject(db, `${PREFIX}node`);
}

/** Returns true if the database belongs to a reader or a device. */
export function hasRestrictedId(db: Database): boolean {
  return isRestrictedId(readMetadata(db, "id") ?? "");
}

/** Databases used only by older versions lack some internal tables, such as the conflict log. */
export function hasObject(db: Database, name: string): boolean {
  return db.prepare("SELECT 1 FROM main.sqlite_schema WHERE name = ?").get(name) !== undefined;
}

/** Returns the SQL of the application's schema objects as one string, for detecting schema changes. */
export function readSchemaText(db: Database): string {
  const objects = db.prepare("SELECT name, sql FROM main.sqlite_schema WHERE name NOT GLOB ? ORDER BY name");
  return objects.all(`${PREFIX}*`).join("\n");
}

/** Followed by a node ID, the metadata key for that origin's write lease state. It moves with the cursor. */
export const LEASE_KEY_PREFIX = "lease ";
/** Metadata key for the time of the last successful restore test. */
export const LAST_RESTORE_TEST_KEY = "restored";
/** Metadata key for the cluster restores that started on this node. See metadata/restore_barriers.ts. */
export const LOCAL_RESTORES_KEY = "restores";
/** Metadata key for the local entries that predate cluster restores started on other nodes. */
export const BEFORE_RESTORES_KEY = "before restores";
/** Metadata key for the stream positions of all cluster restores applied here. Clones keep this value. */
export const PASSED_RESTORES_KEY = "passed restores";
/** See metadata/contested_columns.ts. */
export const CONTESTED_KEY = "contested";
/** Metadata key for the ID partition of the node from which a clone or snapshot was taken. */
export const FORMER_PARTITION_KEY = "former lane";
/** The node ID that a downloaded database takes at its first start. Since version 0.14. */
export const REUSED_ID_KEY = "reused id";
/** Followed by a table's name, the metadata key of its counter for an outage. See metadata/id_reserves.ts. */
export const ID_RESERVE_KEY_PREFIX = "id reserve ";

/** Moves counters from the node's reserves back to the highest ID, for a file that stops being this node. */
function releaseIdReserves(db: Database): void {
  const tables = db.prepare("SELECT 1 FROM main.sqlite_schema WHERE name IN ('sqlite_sequence', ?, ?, ?)");
  if (tables.all(`${PREFIX}node`, `${PREFIX}ids`, `${PREFIX}tables`).length < 4) return;
  const limit = `(SELECT value ->> 'consecutiveBelow' FROM ${NODE_TABLE} WHERE name = 'lane')`;
  const highest = `ifnull((SELECT highest FROM ${IDS_TABLE} WHERE name = lower(sqlite_sequence.name)), 0)`;
  const isCaptured = `lower(name) IN (SELECT lower(name) FROM ${TABLES_TABLE} WHERE state = 'captured')`;
  const isUnleasedReserve = `seq >= ${limit} AND ${highest} + 1 < ${limit}`;
  const isOutageReserve = `EXISTS (SELECT 1 FROM ${NODE_TABLE}
    WHERE name = '${ID_RESERVE_KEY_PREFIX}' || lower(sqlite_sequence.name) AND CAST(value AS INTEGER) = seq)`;
  db.exec(`UPDATE main.sqlite_sequence SET seq = ${highest}
    WHERE (${isUnleasedReserve} OR ${isOutageReserve}) AND ${isCaptured};
    DELETE FROM ${NODE_TABLE} WHERE name GLOB '${ID_RESERVE_KEY_PREFIX}*'`);
}

/** Removes node-specific state from a clone so that it can become a new node. The cluster's layout is kept. */
export function clearNodeIdentity(db: Database): void {
  releaseIdReserves(db);
  db.exec(`UPDATE OR REPLACE ${NODE_TABLE} SET name = '${FORMER_PARTITION_KEY}' WHERE name = 'lane'`);
  const identityKeys = ["id", LAST_RESTORE_TEST_KEY, LOCAL_RESTORES_KEY, BEFORE_RESTORES_KEY, CONTESTED_KEY]
    .map((name) => `'${name}'`);
  db.exec(`DELETE FROM ${NODE_TABLE} WHERE name IN (${identityKeys.join(", ")})`);
  // The new node has no change feed consumers yet. Databases from older Marmot versions lack this table.
  if (hasObject(db, `${PREFIX}arrived`)) db.exec(`DELETE FROM ${CHANGE_FEED_TABLE}`);
}

/** Drops all of Marmot's triggers, views and tables, and returns their names. Call it inside a write transaction. */
export function dropInternalObjects(db: Database): string[] {
  releaseIdReserves(db);
  const isInternal = "name LIKE '\\_\\_marmot\\_\\_%' ESCAPE '\\'";
  // The indexes of internal tables are dropped with them.
  const isSeparate = `(type <> 'index' OR tbl_name NOT GLOB '${PREFIX}*')`;
  const objects = db.prepare(
    `SELECT type, name FROM main.sqlite_schema WHERE ${isSeparate} AND ${isInternal} ORDER BY type DESC, name`,
  ).all();
  // Each DROP scans sqlite_schema, most of which is the text of the triggers.
  reconcileTriggers(db, (name) => fold(name).startsWith(PREFIX), []);
  for (const [type, name] of objects) if (type !== "trigger") db.exec(`DROP ${String(type)} ${id(String(name))}`);
  return objects.map(([, name]) => String(name));
}
