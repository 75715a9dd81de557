/** Defines the databases of the scenario `width`. Every table has the columns `id` and `n`, and starts with `n` = 0. */

const GENERATED_ID = "id INTEGER PRIMARY KEY AUTOINCREMENT";
const COUNTER = "n INTEGER NOT NULL DEFAULT 0";
const TEXT = "hex(randomblob(40))";

/** The number of tables that `defineGroup` creates. */
const GROUP_TABLES = 5;

/** Returns the SQL that creates about this many tables, each with this many rows. `users_0` is always among them. */
export function buildMixedSchemaSql(tables: number, rows: number): string {
  const groups = Array.from({ length: Math.ceil(tables / GROUP_TABLES) }, (_, group) => defineGroup(group, rows));
  return buildDatabaseSql(groups.join("\n"));
}

export function buildFileTableSql(): string {
  return buildDatabaseSql(`CREATE TABLE files(${GENERATED_ID}, ${COUNTER}, body BLOB);`);
}

/** The version makes the cluster replicate its schema. */
function buildDatabaseSql(statements: string): string {
  return `PRAGMA journal_mode = WAL; BEGIN; ${statements} PRAGMA user_version = 1; COMMIT;`;
}

/** Defines related tables with different kinds of keys and constraints, a view and a trigger. */
function defineGroup(group: number, rows: number): string {
  const [users, posts, sessions, likes, notes] = ["users", "posts", "sessions", "likes", "notes"].map((name) =>
    `${name}_${group}`
  );
  const insert = (target: string, values: string) =>
    `WITH RECURSIVE series(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM series LIMIT ${rows})
    INSERT INTO ${target} SELECT ${values} FROM series;`;
  return `
    CREATE TABLE ${users}(${GENERATED_ID}, ${COUNTER}, name TEXT NOT NULL UNIQUE, created TEXT DEFAULT CURRENT_TIMESTAMP);
    CREATE TABLE ${posts}(${GENERATED_ID}, ${COUNTER}, author INTEGER REFERENCES ${users} ON DELETE CASCADE, body TEXT);
    CREATE INDEX ${posts}_author ON ${posts}(author);
    CREATE TABLE ${sessions}(id TEXT PRIMARY KEY, ${COUNTER}, owner INTEGER REFERENCES ${users}) WITHOUT ROWID;
    CREATE TABLE ${likes}(id INTEGER REFERENCES ${users}, post INTEGER REFERENCES ${posts}, ${COUNTER}, PRIMARY KEY (id, post));
    CREATE TABLE ${notes}(${GENERATED_ID}, ${COUNTER}, body TEXT CHECK (length(body) < 1000), updated TEXT);
    CREATE TRIGGER ${notes}_touch AFTER UPDATE OF body ON ${notes}
      BEGIN UPDATE ${notes} SET updated = datetime() WHERE id = new.id; END;
    CREATE VIEW feed_${group} AS SELECT name, body FROM ${users} AS u JOIN ${posts} ON author = u.id;
    ${insert(`${users}(name)`, "'user ' || i")}
    ${insert(`${posts}(author, body)`, `i, ${TEXT}`)}
    ${insert(`${sessions}(id, owner)`, "hex(randomblob(16)), i")}
    ${insert(`${likes}(id, post)`, "i, i")}
    ${insert(`${notes}(body)`, TEXT)}`;
}
