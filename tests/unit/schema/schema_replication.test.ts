/** Tests the replication of schema changes between two nodes, one step at a time. */
import assert from "node:assert/strict";
import type { DatabaseSync } from "node:sqlite";
import { test } from "node:test";
import { SCHEMA_KEY } from "../../../src/schema/cluster_schema.ts";
import { confirmDrop, decideSchema } from "../../../src/schema/admin.ts";
import type { CoreMember } from "../../harness/in_process/core_pair.ts";
import { schemaPair } from "../../harness/in_process/schema_pair.ts";

const NOTES = "CREATE TABLE notes(id INTEGER PRIMARY KEY AUTOINCREMENT, body TEXT NOT NULL)";

test("replicates new tables, columns, indexes, views, triggers and full-text indexes along with their rows", async () => {
  await using pair = await schemaPair("");
  const { a, b } = pair;
  a.run(`${NOTES}; INSERT INTO notes(body) VALUES ('one')`);
  await pair.replicate("notes");
  b.run(`ALTER TABLE notes ADD COLUMN tag TEXT DEFAULT 'none'; CREATE INDEX by_tag ON notes(tag);
    CREATE VIEW tagged AS SELECT body, tag FROM notes;
    CREATE VIRTUAL TABLE search USING fts5(body, content='notes', content_rowid='id');
    INSERT INTO search(search) VALUES ('rebuild');
    CREATE VIRTUAL TABLE own USING fts5(body); INSERT INTO own(rowid, body) SELECT id, body FROM notes;
    CREATE TRIGGER found AFTER INSERT ON notes BEGIN INSERT INTO search(rowid, body) VALUES (NEW.id, NEW.body);
      INSERT INTO own(rowid, body) VALUES (NEW.id, NEW.body); END;
    INSERT INTO notes(body, tag) VALUES ('two', 'x')`);
  await pair.replicate("notes", "tagged");
  assert.deepEqual(a.rows("SELECT body, tag FROM tagged ORDER BY 1"), [["one", "none"], ["two", "x"]]);
  assert.deepEqual(a.rows("SELECT body FROM search WHERE search MATCH 'one OR two' ORDER BY 1"), [["one"], ["two"]]);
  // The existing contents of a full-text table that stores its own content are not replicated.
  assert.deepEqual(a.rows("SELECT body FROM own WHERE own MATCH 'one OR two'"), [["two"]]);
  assert.equal(a.rows("SELECT 1 FROM sqlite_schema WHERE name = 'by_tag'").length, 1);
});

test("replicates renames, rebuilds and dropped columns without losing values or concurrent writes", async () => {
  await using pair = await schemaPair(`${NOTES}; CREATE TABLE tags(name TEXT PRIMARY KEY, hits INTEGER)`);
  const { a, b } = pair;
  a.run("INSERT INTO notes(body) VALUES ('one'), ('two'); INSERT INTO tags VALUES ('x', 7), ('y', 8), ('z', 9)");
  await pair.replicate();
  a.node.engine.updateSamples();
  a.run("ALTER TABLE notes RENAME TO entries; ALTER TABLE entries RENAME COLUMN body TO text");
  a.run(
    `BEGIN; CREATE TABLE new__tags(name TEXT PRIMARY KEY, count INTEGER NOT NULL CHECK (count > 0), kind TEXT NOT NULL);
    INSERT INTO new__tags SELECT name, hits, 'plain' FROM tags; DROP TABLE tags; ALTER TABLE new__tags RENAME TO tags; COMMIT`,
  );
  b.run("INSERT INTO notes(body) VALUES ('of b'); INSERT INTO tags VALUES ('of b', 1)");
  await pair.replicate("entries", "tags");
  assert.deepEqual(a.rows("SELECT text FROM entries ORDER BY text"), [["of b"], ["one"], ["two"]]);
  const tags = [["of b", 1, "plain"], ["x", 7, "plain"], ["y", 8, "plain"], ["z", 9, "plain"]];
  assert.deepEqual(b.rows("SELECT * FROM tags ORDER BY name"), tags);
  b.run("ALTER TABLE entries DROP COLUMN text");
  await pair.replicate();
  assert.deepEqual(a.rows("SELECT name FROM pragma_table_info('entries')"), [["id"]]);
});

test("replicates migration history atomically with the schema, and also for data-only migrations", async () => {
  const historyTable =
    "CREATE TABLE knex_migrations(id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT, batch INTEGER, migration_time)";
  await using pair = await schemaPair(historyTable);
  const { a, b } = pair;
  const seen: unknown[] = [];
  a.run(`${NOTES}; INSERT INTO knex_migrations(name, batch, migration_time) VALUES ('1_notes', 1, 10)`);
  const state =
    "SELECT (SELECT count(*) FROM sqlite_schema WHERE name = 'notes'), (SELECT count(*) FROM knex_migrations)";
  for (let round = 0; round < 10; round++) {
    await pair.runAlone(a, 500);
    await pair.runAlone(b, 500);
    seen.push(b.rows(state)[0]!.join());
  }
  assert.deepEqual([...new Set(seen)], ["0,0", "1,1"]);
  a.run("INSERT INTO knex_migrations(name, batch, migration_time) VALUES ('2_rows', 2, 20)");
  await pair.replicate("knex_migrations");
  a.run("DELETE FROM knex_migrations WHERE name = '2_rows'");
  await pair.replicate("knex_migrations");
  assert.deepEqual(b.rows("SELECT name FROM knex_migrations"), [["1_notes"]]);
});

/** The SQL that Rails 8 runs to change a column's type. It copies the rows through a temporary table. */
const RAILS_CHANGE_COLUMN = `PRAGMA foreign_keys = OFF; BEGIN IMMEDIATE TRANSACTION; PRAGMA defer_foreign_keys = ON;
  CREATE TEMPORARY TABLE "anotes" ("id" integer NOT NULL PRIMARY KEY, "title" varchar NOT NULL, "n" integer DEFAULT 0);
  CREATE INDEX "tindex_anotes_on_n" ON "anotes" ("n"); INSERT INTO "anotes" ("id","title","n") SELECT "id","title","n" FROM "notes";
  DROP TABLE "notes"; CREATE TABLE "notes" ("id" integer PRIMARY KEY AUTOINCREMENT NOT NULL, "title" varchar NOT NULL, "n" text DEFAULT 0);
  CREATE INDEX "index_notes_on_n" ON "notes" ("n"); INSERT INTO "notes" ("id","title","n") SELECT "id","title","n" FROM "anotes";
  DROP TABLE "anotes"; INSERT INTO "schema_migrations" ("version") VALUES ('20261222'); COMMIT TRANSACTION`;

test("replicates a Rails column change and its migration history while the other node writes", async () => {
  await using pair = await schemaPair(`CREATE TABLE "schema_migrations" ("version" varchar NOT NULL PRIMARY KEY);
    CREATE TABLE "notes" ("id" integer PRIMARY KEY AUTOINCREMENT NOT NULL, "title" varchar NOT NULL, "n" integer DEFAULT 0);
    CREATE INDEX "index_notes_on_n" ON "notes" ("n")`);
  const { a, b } = pair;
  a.run("INSERT INTO notes(title, n) VALUES ('one', 1)");
  await pair.replicate("notes");
  a.run(RAILS_CHANGE_COLUMN);
  b.run("INSERT INTO notes(id, title, n) VALUES (1000, 'of b', 2)");
  await pair.replicate("notes");
  assert.deepEqual(b.rows("SELECT title, n FROM notes ORDER BY id"), [["one", "1"], ["of b", "2"]]);
  assert.deepEqual(b.rows("SELECT version FROM schema_migrations"), [["20261222"]]);
});

test("an offline node catches up on rows of tables and columns that were added and dropped in its absence", async () => {
  await using pair = await schemaPair(`${NOTES}; CREATE TABLE tags(name TEXT PRIMARY KEY, hits INTEGER)`);
  const { a, b } = pair;
  await pair.replicate();
  const migrateOnA = async (sql: string) => {
    a.run(sql);
    await pair.runAlone(a, 3_000);
    a.node.publish(0);
    pair.stream.flush();
  };
  await migrateOnA("ALTER TABLE notes ADD COLUMN tag; INSERT INTO notes(body, tag) VALUES ('one', 'x')");
  await migrateOnA("ALTER TABLE notes RENAME TO entries; INSERT INTO entries(body, tag) VALUES ('two', 'y')");
  await migrateOnA("ALTER TABLE entries RENAME TO lines; ALTER TABLE lines DROP COLUMN tag");
  await migrateOnA("CREATE TABLE gone(id INTEGER PRIMARY KEY); INSERT INTO gone VALUES (1)");
  await migrateOnA("DROP TABLE gone; INSERT INTO lines(body) VALUES ('three')");
  await pair.replicate("lines");
  assert.deepEqual(b.rows("SELECT body FROM lines ORDER BY id"), [["one"], ["two"], ["three"]]);
  assert.deepEqual(pair.problems(b), []);
});

test("a node that missed a backfill gets the backfilled values instead of the column's original DEFAULT", async () => {
  await using pair = await schemaPair("CREATE TABLE notes(id INTEGER PRIMARY KEY, body TEXT)");
  const { a, b } = pair;
  a.run("INSERT INTO notes(body) VALUES ('one'), ('two')");
  await pair.replicate("notes");
  for (
    const sql of [
      "ALTER TABLE notes ADD COLUMN slug TEXT DEFAULT ''",
      `UPDATE notes SET slug = body; BEGIN; CREATE TABLE new__notes(id INTEGER PRIMARY KEY, body TEXT, slug TEXT);
       INSERT INTO new__notes SELECT * FROM notes; DROP TABLE notes; ALTER TABLE new__notes RENAME TO notes;
       CREATE UNIQUE INDEX by_slug ON notes(slug); COMMIT`,
    ]
  ) {
    a.run(sql);
    await pair.runAlone(a, 3_000);
    a.node.publish(0);
    pair.stream.flush();
  }
  await pair.replicate("notes");
  assert.deepEqual(pair.problems(b), []);
  assert.deepEqual(b.rows("SELECT slug FROM notes"), [["one"], ["two"]]);
});

test("does not duplicate a column that is renamed while its addition is being published", async () => {
  await using pair = await schemaPair(NOTES);
  const { a, b, registry } = pair;
  await pair.replicate();
  const { change } = registry;
  registry.change = async (key, next) => {
    const before = registry.entries.get(SCHEMA_KEY.name);
    const stored = await change!(key, next);
    if (registry.entries.get(SCHEMA_KEY.name) !== before) {
      registry.change = change!;
      a.run("ALTER TABLE notes RENAME COLUMN tag TO label");
    }
    return stored;
  };
  a.run("ALTER TABLE notes ADD COLUMN tag; INSERT INTO notes(body, tag) VALUES ('one', 'x')");
  await pair.replicate("notes");
  for (const { node } of [a, b]) {
    assert.deepEqual(node.installed.captured.get("notes")!.columns, ["id", "body", "label"]);
  }
});

test("keeps the schema when the registry loses it or returns a stale version", async () => {
  await using pair = await schemaPair(NOTES);
  const { a, b, registry } = pair;
  await pair.replicate();
  const old = registry.entries.get(SCHEMA_KEY.name)!;
  a.run("ALTER TABLE notes ADD COLUMN tag; INSERT INTO notes(body, tag) VALUES ('one', 'x')");
  await pair.replicate("notes");
  const columns = [["id"], ["body"], ["tag"]];
  for (const staleSchema of [old, undefined]) {
    if (staleSchema === undefined) registry.entries.delete(SCHEMA_KEY.name);
    else registry.entries.set(SCHEMA_KEY.name, staleSchema);
    for (let times = 0; times < 4; times++) await pair.replicate("notes");
    for (const node of [a, b]) assert.deepEqual(node.rows("SELECT name FROM pragma_table_info('notes')"), columns);
  }
  b.run("CREATE TABLE after(id INTEGER PRIMARY KEY, v)");
  await pair.replicate("after");
});

for (const first of ["a", "b"] as const) {
  test(`does not revert renames and drops that predate schema replication when node ${first} publishes first`, async () => {
    await using pair = await schemaPair(`${NOTES}; CREATE TABLE tags(name TEXT PRIMARY KEY, old, hits)`);
    const { a, b } = pair;
    const migrate = (sql: string) => {
      a.run(sql);
      a.node.install();
    };
    migrate("ALTER TABLE notes RENAME COLUMN body TO text; ALTER TABLE tags RENAME TO labels");
    migrate("ALTER TABLE labels DROP COLUMN old; ALTER TABLE labels ADD COLUMN fresh");
    b.run(
      "INSERT INTO notes VALUES (1, 'one'); INSERT INTO tags VALUES ('x', 1, 2); CREATE TABLE own(id PRIMARY KEY, v)",
    );
    await pair.runAlone(pair[first], 3_000);
    await pair.replicate("notes", "labels", "own");
    assert.deepEqual(a.rows("SELECT id, text FROM notes"), [[1, "one"]]);
    assert.deepEqual(a.rows("SELECT name, hits, fresh FROM labels"), [["x", 2, null]]);
    for (const { node } of [a, b]) {
      const columns = [...node.installed.captured.values()].map((table) => [table.name, ...table.columns].join());
      assert.deepEqual(columns.sort(), ["labels,name,hits,fresh", "notes,id,text", "own,id,v"]);
    }
    assert.deepEqual([...pair.problems(a), ...pair.problems(b)], []);
  });
}

test("lets a framework run its pending migrations before applying another node's schema", async () => {
  await using pair = await schemaPair("CREATE TABLE schema_migrations(version TEXT PRIMARY KEY)");
  const { a, b } = pair;
  await pair.replicate();
  const migration = `${NOTES}; INSERT INTO schema_migrations VALUES ('1')`;
  a.run(migration);
  await pair.runAlone(a, 2_000);
  // The framework on b has read its migration history and is about to migrate.
  await pair.runAlone(b, 2_000);
  b.run(migration);
  await pair.replicate("notes");
  a.run("ALTER TABLE notes ADD COLUMN tag");
  await pair.replicate("notes");
  assert.equal(b.rows("SELECT name FROM pragma_table_info('notes')").length, 3);
});

for (const historyTable of ["schema_migrations", "no_ledger"]) {
  test(`rolls back a remote schema change if a framework opens the database while it is applied: ${historyTable}`, async () => {
    let isOpening = false;
    // Report the application as opening the database only while Marmot holds the write lock.
    const hasOpened = (member: CoreMember) => {
      try {
        member.run("BEGIN IMMEDIATE; ROLLBACK");
        return false;
      } catch {
        return isOpening;
      }
    };
    await using pair = await schemaPair(`CREATE TABLE ${historyTable}(version TEXT PRIMARY KEY)`, { hasOpened });
    const { a, b } = pair;
    await pair.replicate();
    a.run(`${NOTES}; INSERT INTO ${historyTable} VALUES ('1')`);
    await pair.runAlone(a, 3_000);
    isOpening = true;
    await assert.rejects(() => pair.runAlone(b, 12_000), /the application may be about to migrate/);
    assert.deepEqual(b.rows("SELECT count(*) FROM sqlite_schema WHERE name = 'notes'"), [[0]]);
    isOpening = false;
    await pair.replicate("notes");
    assert.deepEqual(b.rows(`SELECT * FROM ${historyTable}`), [["1"]]);
  });
}

test("delays remote rows during a local framework migration, but not for a replicated schema change", async () => {
  await using pair = await schemaPair(NOTES);
  const { a, b } = pair;
  await pair.replicate();
  a.run("CREATE TABLE tags(id INTEGER PRIMARY KEY, v)");
  await pair.runAlone(a, 500);
  assert.equal(pair.getApplyDelayMs(a), 0);
  await pair.replicate("tags");
  a.run("CREATE TABLE schema_migrations(version TEXT PRIMARY KEY); INSERT INTO schema_migrations VALUES ('1')");
  await pair.runAlone(a, 500);
  assert.ok(pair.getApplyDelayMs(a) > 0);
  await pair.runAlone(a, 5_000);
  assert.equal(pair.getApplyDelayMs(a), 0);
  await pair.runAlone(b, 12_000);
  assert.deepEqual(b.rows("SELECT * FROM schema_migrations"), [["1"]]);
  assert.equal(pair.getApplyDelayMs(b), 0);
  // Continuous schema changes must not delay remote rows indefinitely.
  let longestMs = 0;
  for (let delayedMs = 0, round = 0; round < 40; round++) {
    a.run(`CREATE TABLE t${round}(id INTEGER PRIMARY KEY, v)`);
    await pair.runAlone(a, 2_000);
    delayedMs = pair.getApplyDelayMs(a) > 0 ? delayedMs + 2_000 : 0;
    longestMs = Math.max(longestMs, delayedMs);
  }
  assert.ok(longestMs > 0 && longestMs <= 60_000, String(longestMs));
});

test("merges identical and different migrations that run concurrently on two nodes", async () => {
  await using pair = await schemaPair(`${NOTES}; CREATE TABLE schema_migrations(version TEXT PRIMARY KEY)`);
  const { a, b } = pair;
  await pair.replicate();
  const same = "CREATE TABLE users(id INTEGER PRIMARY KEY, name); INSERT INTO schema_migrations VALUES ('1')";
  a.run(`${same}; ALTER TABLE notes ADD COLUMN mine TEXT; INSERT INTO notes(id, body, mine) VALUES (1, 'a', 'of a')`);
  b.run(`${same}; ALTER TABLE notes ADD COLUMN other TEXT; ALTER TABLE notes RENAME COLUMN body TO text;
    INSERT INTO notes(id, text, other) VALUES (2, 'b', 'of b')`);
  await pair.replicate("notes", "users");
  for (const member of [a, b]) assert.deepEqual(member.rows("SELECT * FROM schema_migrations"), [["1"]]);
  assert.deepEqual(a.rows("SELECT id, text, mine, other FROM notes ORDER BY id"), [[1, "a", "of a", null], [
    2,
    "b",
    null,
    "of b",
  ]]);
  assert.deepEqual([...pair.problems(a), ...pair.problems(b)], []);
});

const addObjects = (name: string) =>
  `CREATE INDEX ${name}_index ON notes(body); CREATE TRIGGER ${name}_trigger AFTER INSERT ON notes BEGIN SELECT 1; END;`;

test("a node's first cluster schema keeps the indexes and triggers made since its start, and reports others", async () => {
  await using pair = await schemaPair(`${NOTES}; ${addObjects("shared")}`);
  const { a, b } = pair;
  await pair.runAlone(a, 5_000);
  b.run(addObjects("stale"));
  // The first step only requests the cluster schema.
  await pair.runAlone(b, 1);
  b.run(`${addObjects("new")} DROP INDEX shared_index`);
  await pair.replicate("notes");
  const names = "SELECT name FROM sqlite_schema WHERE tbl_name = 'notes' AND name NOT GLOB '__marmot*' ORDER BY 1";
  for (const member of [a, b]) assert.equal(member.rows(names).join(), "new_index,new_trigger,notes,shared_trigger");
  const warnings = pair.log.entries.filter(({ level }) => level === "warn");
  assert.deepEqual(warnings.map(({ fields }) => fields.objects), ["index stale_index, trigger stale_trigger"]);
});

test("drops a table on other nodes only after confirmation", async () => {
  await using pair = await schemaPair(NOTES);
  const { a, b, registry } = pair;
  b.run("INSERT INTO notes(body) VALUES ('newer')");
  await pair.replicate();
  a.run("DROP TABLE notes");
  await pair.replicate();
  assert.deepEqual(b.rows("SELECT body FROM notes"), [["newer"]]);
  assert.match(pair.problems(b).join(), /notes: .*marmot schema --drop/);
  await assert.rejects(
    () => confirmDrop(registry, "users"),
    /DROP TABLE on one node first.*awaiting confirmation: notes/,
  );
  await confirmDrop(registry, "Notes");
  await pair.replicate();
  assert.deepEqual(b.rows("SELECT name FROM sqlite_schema WHERE name = 'notes'"), []);
  assert.deepEqual(pair.problems(b), []);
});

test("reports a schema change that fails locally, and waits for a decision on conflicting changes", async () => {
  const prepare = (app: DatabaseSync) => app.function("half", { deterministic: true }, (value) => Number(value) / 2);
  await using pair = await schemaPair("CREATE TABLE t(id INTEGER PRIMARY KEY, v, w)", { prepare });
  const { a, b, registry } = pair;
  await pair.replicate();
  // The index uses a function that only the application defines.
  a.run("CREATE INDEX halves ON t(half(v))");
  await pair.replicate();
  assert.match(pair.problems(b).join(), /no such function: half\. .*marmot schema DATABASE --decide/);
  b.run("CREATE INDEX halves ON t(half(v))");
  await pair.replicate();
  assert.deepEqual(pair.problems(b), []);
  for (const { app } of [a, b]) app.exec("DROP INDEX halves");
  await pair.replicate();
  a.run("ALTER TABLE t RENAME COLUMN v TO x");
  b.run("ALTER TABLE t RENAME COLUMN w TO x");
  await pair.runAlone(a, 3_000);
  await pair.runAlone(b, 3_000);
  assert.match(pair.problems(b).join(), /duplicate column name/);
  await decideSchema(registry, a.node.db, (length) => new Uint8Array(length).fill(9));
  await pair.replicate("t");
  assert.deepEqual(b.rows("SELECT name FROM pragma_table_info('t')"), [["id"], ["x"], ["w"]]);
});
