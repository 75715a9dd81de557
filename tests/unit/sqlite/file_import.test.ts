/** Tests that an import leaves a database equal to its source, for generated pairs of files. */
import assert from "node:assert/strict";
import { test } from "node:test";
import type { Database } from "../../../src/core/database_interface.ts";
import { FileImport } from "../../../src/sqlite/image/file_import.ts";
import { openDatabase, transaction } from "../../../src/sqlite/driver/connection.ts";
import { Random } from "../../harness/runner/random.ts";
import { tempFolder } from "../../harness/runner/tmp.ts";

const DEFINITIONS = [
  "TABLE t(a, b)",
  "TABLE t(a PRIMARY KEY, b UNIQUE)",
  "TABLE t(a, b, PRIMARY KEY(a COLLATE NOCASE)) WITHOUT ROWID",
  "TABLE t(id INTEGER PRIMARY KEY AUTOINCREMENT, a COLLATE NOCASE UNIQUE, b, c AS (a || b))",
  "TABLE t(a, b, PRIMARY KEY(b, a)); CREATE UNIQUE INDEX i ON t(a); CREATE VIEW v AS SELECT a FROM t",
  "VIRTUAL TABLE t USING fts5(a, b)",
  "VIRTUAL TABLE t USING fts4(a, b)",
  `TABLE t(a PRIMARY KEY, b); CREATE VIRTUAL TABLE f USING fts5(b, content=t); CREATE TABLE s(b);
    CREATE TRIGGER g AFTER INSERT ON t BEGIN INSERT INTO f(rowid, b) VALUES (NEW.rowid, NEW.b); INSERT INTO s VALUES (NEW.b); END`,
];
const VALUES = ["NULL", "1", "1.0", "'1'", "'x'", "'X'", "x'31'", "2"];

function generate(path: string, definition: string, random: Random): Database & Disposable {
  const db = openDatabase(path);
  db.exec(`PRAGMA synchronous = OFF; PRAGMA user_version = ${random.below(3)}; CREATE ${definition}`);
  for (let rows = random.below(9); rows > 0; rows--) {
    db.exec(`INSERT OR IGNORE INTO t(a, b) VALUES (${random.pick(VALUES)}, ${random.pick(VALUES)})`);
  }
  return db;
}

function dump(path: string): unknown {
  using db = openDatabase(path);
  const read = (sql: string) =>
    db.prepare(sql).all().map((row) => row.map((one) => `${typeof one} ${one}`).join()).sort();
  const objects = db.prepare("SELECT name, type, sql FROM sqlite_schema WHERE name NOT GLOB 'sqlite_*' ORDER BY 1")
    .all();
  const contents = objects.map(([name, type, sql]) => [sql, type === "table" && read(`SELECT * FROM ${name}`)]);
  return [contents, read("PRAGMA user_version"), read("PRAGMA integrity_check")];
}

test("the result has the source's schema and rows", async () => {
  await using folder = await tempFolder();
  for (let seed = 1; seed <= 150; seed++) {
    const random = new Random(seed);
    const definition = DEFINITIONS[seed % DEFINITIONS.length]!;
    using db = generate(folder.file(`${seed}.db`), definition, random);
    using source = generate(folder.file(`${seed}.new`), random.pick([definition, random.pick(DEFINITIONS)]), random);
    transaction(db, "IMMEDIATE", () => new FileImport(db, source.path, true).apply());
    assert.deepEqual(dump(db.path), dump(source.path), `seed ${seed}`);
  }
});

test("equal rows are not written, and Marmot's keyword is no difference", async () => {
  await using folder = await tempFolder();
  using db = openDatabase(folder.file("a.db"));
  using source = openDatabase(folder.file("b.db"));
  db.exec("CREATE TABLE t(id INTEGER PRIMARY KEY AutoINCREMENT, a); INSERT INTO t VALUES (1, 1), (2, 2)");
  source.exec("CREATE TABLE t(id INTEGER PRIMARY KEY, a); INSERT INTO t VALUES (1, 1), (2, 3)");
  transaction(db, "IMMEDIATE", () => new FileImport(db, source.path, true).apply());
  assert.deepEqual(db.prepare("SELECT total_changes(), sum(a) FROM t").get(), [3n, 4n]);
});

test("hidden rowids count only in the tables that a virtual table indexes", async () => {
  await using folder = await tempFolder();
  using db = openDatabase(folder.file("a.db"));
  using source = openDatabase(folder.file("b.db"));
  for (const [file, rows] of [[db, "('a'), ('b')"], [source, "('b'), ('a')"]] as const) {
    for (const table of ["plain", "viewed", "triggered"]) {
      file.exec(`CREATE TABLE ${table}(k PRIMARY KEY); INSERT INTO ${table} VALUES ${rows}`);
    }
    file.exec(`CREATE VIEW v AS SELECT rowid, k FROM viewed; CREATE VIRTUAL TABLE f USING fts5(k, content=v);
      CREATE VIRTUAL TABLE g USING fts5(k, content='');
      CREATE TRIGGER i AFTER INSERT ON triggered BEGIN INSERT INTO g(rowid, k) VALUES (NEW.rowid, NEW.k); END`);
  }
  assert.deepEqual([...new FileImport(db, source.path, false).changed.keys()], ["viewed", "triggered"]);
});

test("tables with the same columns are told apart by name", async () => {
  await using folder = await tempFolder();
  using db = openDatabase(folder.file("a.db"));
  using source = openDatabase(folder.file("b.db"));
  db.exec("CREATE TABLE kept(a); CREATE TABLE altered(a, b); CREATE TABLE added(a)");
  source.exec("CREATE TABLE kept(a); CREATE TABLE altered(a); CREATE TABLE dropped(a)");
  transaction(db, "IMMEDIATE", () => new FileImport(db, source.path, false).apply());
  assert.deepEqual(dump(db.path), dump(source.path));
});

test("a comparison scans the schema equally often for few and for many tables", async () => {
  const countScans = async (tables: number) => {
    await using folder = await tempFolder();
    const source = folder.file("source.db");
    using db = openDatabase(source);
    db.exec("PRAGMA synchronous = OFF");
    for (let index = 0; index < tables; index++) db.exec(`CREATE TABLE t${index}(id INTEGER PRIMARY KEY)`);
    const prepare = db.prepare.bind(db);
    let scans = 0;
    db.prepare = (sql) => {
      if (sql.includes("sqlite_schema")) scans++;
      return prepare(sql);
    };
    assert.equal(new FileImport(db, source, false).changed.size, 0);
    return scans;
  };
  assert.equal(await countScans(20), await countScans(2));
});
