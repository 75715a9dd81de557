/** Tests how application triggers are parsed and handled while replicated rows are applied. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { openDatabase } from "../../../src/sqlite/driver/connection.ts";
import { readSchema } from "../../../src/sqlite/catalog/introspect.ts";
import { parseTriggerSql } from "../../../src/sqlite/writer/trigger_selects.ts";
import { TriggerPolicy } from "../../../src/sqlite/writer/trigger_policy.ts";

/** Validation triggers that each reject every row in a different way. */
const VALIDATION_TRIGGERS: readonly string[] = [
  "BEFORE INSERT ON t BEGIN SELECT RAISE(ABORT, 'no'); END",
  "BEFORE INSERT ON t WHEN (SELECT count(*) FROM other) >= 0 BEGIN SELECT RAISE(ABORT, 'no'); END",
  "AFTER INSERT ON t WHEN EXISTS (SELECT 1 FROM other) OR NEW.id IN (SELECT NEW.id) BEGIN SELECT RAISE(ROLLBACK, 'no'); END",
  "BEFORE INSERT ON t BEGIN SELECT CASE WHEN (SELECT count(*) FROM other) > 0 THEN RAISE(FAIL, 'no') END; END",
  `BEFORE INSERT ON t WHEN (SELECT max(id) FROM other) > 0 BEGIN
    UPDATE other SET v = (SELECT count(*) FROM t) WHERE id IN (SELECT id FROM other);
    SELECT RAISE(IGNORE) WHERE (SELECT 1);
    INSERT INTO other SELECT id + 100, v FROM other WHERE id = (SELECT min(id) FROM other);
    DELETE FROM other WHERE id > (SELECT max(id) FROM other);
    SELECT (SELECT RAISE(ABORT, 'no')); END`,
  `BEFORE INSERT ON "t" FOR EACH ROW WHEN NEW.v <> 'BEGIN; END' AND EXISTS (SELECT 1) BEGIN
    SELECT 'a; b', ";" FROM (SELECT 1 AS ";") UNION ALL SELECT 1, RAISE(ABORT, 'no'); -- END;
    WITH x(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM x WHERE n < 3) SELECT RAISE(ABORT, 'no') FROM x WHERE n = (SELECT max(n) FROM x); END`,
  `AFTER INSERT ON t WHEN EXISTS (SELECT 1 FROM t WHERE id = NEW.id) BEGIN
    SELECT RAISE(ABORT, 'no'); INSERT OR REPLACE INTO t(id, v) VALUES (NEW.id + 1, 'made'); END`,
  `AFTER INSERT ON t WHEN NEW.begin IS NULL BEGIN
    UPDATE t SET v = 'made' WHERE id = (SELECT NEW.id); SELECT RAISE(ABORT, 'no') WHERE NEW.begin IS NULL -- open
    ; END`,
];

for (const [index, trigger] of VALIDATION_TRIGGERS.entries()) {
  test(`replicated rows bypass a validation trigger that writes to no uncaptured table (${index + 1})`, () => {
    const db = openDatabase(":memory:");
    db.exec(`CREATE TABLE t(id INTEGER PRIMARY KEY, v, begin); CREATE TABLE other(id INTEGER PRIMARY KEY, v);
      INSERT INTO other VALUES (1, 'as it was'); CREATE TRIGGER "a BEGIN b" ${trigger};`);
    const insert = "INSERT INTO main.t(id, v) VALUES (?, ?)";
    try {
      db.exec("BEGIN; INSERT INTO t(id, v) VALUES (9, 'by the application')");
    } catch (error) {
      assert.match(String(error), /no/);
    }
    assert.deepEqual(db.prepare("SELECT * FROM t").all(), [], "the trigger must reject the application's row");
    // RAISE(IGNORE) keeps the trigger's earlier writes. RAISE(ROLLBACK) has already ended the transaction.
    if (!trigger.includes("ROLLBACK")) db.exec("ROLLBACK");
    const schema = readSchema(db, false);
    const policy = new TriggerPolicy(db, schema, schema.tables);
    assert.equal(policy.getTablePolicy(schema.tables.get("t")!).problem, undefined);
    for (let id = 1n; id <= 3n; id++) db.prepare(insert).run(id, "x");
    assert.deepEqual(db.prepare("SELECT id FROM t").all(), [[1n], [2n], [3n]]);
    assert.deepEqual(db.prepare("SELECT * FROM other").all(), [[1n, "as it was"]]);
    db.close();
  });
}

test("splits trigger SQL only outside quotes, comments and parentheses", () => {
  assert.deepEqual(
    parseTriggerSql(`CREATE TRIGGER [x BEGIN] AFTER UPDATE OF "BEGIN" ON t WHEN (CASE 1 WHEN 1 THEN ';' END) = ';'
      /* BEGIN */ BEGIN SELECT ';'; DELETE FROM t -- ;
      WHERE 1;; END`)?.steps,
    ["SELECT ';'", "DELETE FROM t -- ;\n      WHERE 1"],
  );
  assert.equal(parseTriggerSql("CREATE TRIGGER x AFTER INSERT ON t BEGIN SELECT 1; END")?.head, " AFTER INSERT ON t ");
  assert.equal(
    parseTriggerSql("CREATE TRIGGER x AFTER UPDATE OF begin, end ON t WHEN begin BEGIN-- x\nDELETE FROM t; END")?.head,
    " AFTER UPDATE OF begin, end ON t WHEN begin ",
  );
});

test("a trigger that does not compile parks only its own table", () => {
  const db = openDatabase(":memory:");
  db.exec(`CREATE TABLE t(id INTEGER PRIMARY KEY, v); CREATE TABLE other(id INTEGER PRIMARY KEY, v);
    CREATE TABLE side(x); CREATE TABLE gone(x);
    CREATE TRIGGER validates AFTER INSERT ON t BEGIN
      INSERT INTO side VALUES (NEW.id); SELECT RAISE(ABORT, 'no') WHERE NEW.v > 1; END;
    CREATE TRIGGER broken AFTER INSERT ON t BEGIN INSERT INTO gone VALUES (NEW.id); END;
    CREATE TRIGGER beside AFTER UPDATE ON other BEGIN UPDATE t SET v = 1 WHERE id = NEW.id; END;
    DROP TABLE gone`);
  const schema = readSchema(db, false);
  const tables = new Map([...schema.tables].filter(([name]) => name !== "side"));
  const policy = new TriggerPolicy(db, schema, tables);
  assert.match(policy.getTablePolicy(tables.get("t")!).problem!, /no such table: main.gone/);
  assert.equal(policy.getTablePolicy(tables.get("other")!).problem, undefined);
  db.close();
});

test("an application function parks only the tables whose changes would call it", () => {
  const parked = ["place", "via_local", "via_view"];
  const names = [...parked, "plain", "via_captured", "other_event"];
  for (const order of [names, names.toReversed()]) {
    const db = openDatabase(":memory:");
    for (const name of names) db.exec(`CREATE TABLE ${name}(id INTEGER PRIMARY KEY, v)`);
    db.exec(`CREATE TABLE widths(v); CREATE TABLE queue(v); CREATE VIEW entry AS SELECT v FROM queue;
      CREATE TRIGGER a AFTER INSERT ON place BEGIN INSERT INTO widths VALUES (width(NEW.v)); END;
      CREATE TRIGGER b AFTER INSERT ON queue BEGIN INSERT INTO widths VALUES (width(NEW.v)); END;
      CREATE TRIGGER c INSTEAD OF INSERT ON entry BEGIN INSERT INTO queue VALUES (NEW.v); END;
      CREATE TRIGGER d AFTER UPDATE ON via_local BEGIN INSERT INTO Queue VALUES (NEW.v); END;
      CREATE TRIGGER e AFTER DELETE ON via_view BEGIN INSERT INTO entry VALUES (OLD.v); END;
      CREATE TRIGGER f AFTER INSERT ON via_captured BEGIN
        INSERT INTO place(v) VALUES (NEW.v); INSERT INTO widths VALUES (7); END;
      CREATE TRIGGER g AFTER INSERT ON other_event BEGIN DELETE FROM queue; END`);
    const schema = readSchema(db, false);
    const policy = new TriggerPolicy(db, schema, schema.tables);
    for (const name of order) {
      const expected = parked.includes(name) ? "the function width() is defined only in the application" : undefined;
      assert.equal(policy.getTablePolicy(schema.tables.get(name)!).problem, expected, name);
    }
    db.exec("INSERT INTO via_captured VALUES (1, 'square')");
    assert.deepEqual(db.prepare("SELECT v FROM widths").all(), [[7n]]);
    db.close();
  }
});

test("a trigger is parsed once, however many tables are analyzed after its own", () => {
  using db = openDatabase(":memory:");
  for (const name of ["a", "b", "c"]) db.exec(`CREATE TABLE ${name}(id INTEGER PRIMARY KEY, v)`);
  db.exec("CREATE TRIGGER touch AFTER UPDATE ON a BEGIN UPDATE a SET v = 1 WHERE id = NEW.id; END");
  const schema = readSchema(db, false);
  const [trigger] = schema.triggers;
  let reads = 0;
  const counted = {
    ...trigger!,
    get sql() {
      reads++;
      return trigger!.sql;
    },
  };
  const policy = new TriggerPolicy(db, { ...schema, triggers: [counted] }, schema.tables);
  const policies = ["a", "b", "c"].map((name) => policy.getTablePolicy(schema.tables.get(name)!));
  assert.deepEqual(policies.map(({ hasTriggers }) => hasTriggers), [true, false, false]);
  assert.equal(reads, 1);
});
