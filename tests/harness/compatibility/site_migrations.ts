/** Runs migrations both on a site and on plain databases, which show what every node must end up with. */
import { dirname, join } from "node:path";
import { DatabaseSync } from "node:sqlite";
import { isDeepStrictEqual } from "node:util";
import { queryDatabase, type VersionedNode } from "./node.ts";

const DATABASES = ["app.db", "queue.db"] as const;
type Migration = Readonly<Partial<Record<typeof DATABASES[number], string>>>;

/** Requests write `issue`, `search` and `job`. Only migrations write `label`, so its rows are predictable. */
export const INITIAL_SCHEMA: Migration = {
  "app.db": `PRAGMA journal_mode = WAL;
    CREATE TABLE issue(id TEXT PRIMARY KEY, number INTEGER UNIQUE);
    CREATE VIRTUAL TABLE search USING fts5(id, body);
    CREATE TABLE label(id INTEGER PRIMARY KEY, name TEXT); INSERT INTO label VALUES (1, 'Bug'), (2, 'Idea');
    CREATE TABLE tag(id INTEGER PRIMARY KEY);
    CREATE TABLE draft(id INTEGER PRIMARY KEY); INSERT INTO draft VALUES (1)`,
  "queue.db": "PRAGMA journal_mode = WAL; CREATE TABLE job(id TEXT NOT NULL PRIMARY KEY)",
};

export const ADD_COLUMNS: Migration = {
  "app.db": `ALTER TABLE issue ADD COLUMN state TEXT NOT NULL DEFAULT 'open';
    ALTER TABLE label ADD COLUMN slug TEXT; UPDATE label SET slug = lower(name)`,
  "queue.db": "ALTER TABLE job ADD COLUMN attempts INTEGER NOT NULL DEFAULT 0",
};

export const REBUILD_TABLE: Migration = {
  "app.db": `CREATE INDEX issue_state ON issue(state);
    ${rebuild("label", "id INTEGER PRIMARY KEY, name TEXT NOT NULL, slug TEXT, rank INTEGER", "*, id * 10")}`,
};

/** Needs every node to be upgraded: up to 0.6, neither a new key nor a dropped table reaches the others. */
export const CHANGE_KEYS: Migration = {
  "app.db": `DROP TABLE draft;
    ${rebuild("label", "slug TEXT NOT NULL PRIMARY KEY, name TEXT", "slug, upper(name)")};
    ${rebuild("issue", "number INTEGER PRIMARY KEY, id TEXT NOT NULL UNIQUE", "number, id")}`,
  "queue.db": rebuild("job", "id TEXT NOT NULL PRIMARY KEY, tries INTEGER DEFAULT 1", "id, attempts + 1"),
};

const SCHEMA_QUERY = `SELECT object.name AS object, info.* FROM sqlite_schema object
  LEFT JOIN pragma_table_info(object.name) info
  WHERE object.name NOT GLOB '__marmot__*' AND object.name NOT GLOB 'sqlite_*' ORDER BY 1, 2`;

function rebuild(table: string, columns: string, values: string): string {
  return `CREATE TABLE new_${table}(${columns}); INSERT INTO new_${table} SELECT ${values} FROM ${table};
    DROP TABLE ${table}; ALTER TABLE new_${table} RENAME TO ${table}`;
}

export function migrateFiles(folder: string, migration: Migration): void {
  for (const [name, sql] of Object.entries(migration)) {
    const db = new DatabaseSync(join(folder, name));
    try {
      db.exec(sql);
    } finally {
      db.close();
    }
  }
}

/** Returns everything that the migrations determine in the databases of a folder. */
export function readMigrated(folder: string): unknown {
  return {
    schemas: DATABASES.map((name) => queryDatabase(join(folder, name), SCHEMA_QUERY)),
    labels: queryDatabase(join(folder, "app.db"), "SELECT * FROM label ORDER BY name"),
  };
}

export async function migrateUnderLock(node: VersionedNode, migration: Migration): Promise<void> {
  for (const [name, sql] of Object.entries(migration)) {
    const shell = ["sqlite3", "-bail", "-cmd", ".timeout 30000", join(dirname(node.path), name)];
    await node.run(["lock", "--", ...shell, `BEGIN IMMEDIATE; ${sql}; COMMIT`]);
  }
}

export async function untilMigrated(nodes: readonly VersionedNode[], expected: unknown): Promise<void> {
  for (const node of nodes) {
    const isMigrated = () => isDeepStrictEqual(readMigrated(dirname(node.path)), expected);
    await node.until("its tables equal those of the plain databases", isMigrated);
  }
}
