/** Tests how a node's own schema changes are combined with another node's image or snapshot. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { conflicts } from "../../../src/cli/commands/conflicts.ts";
import type { CommandContext } from "../../../src/cli/commands/context.ts";
import { listConflicts } from "../../../src/node/admin/conflicts.ts";
import { awaitsOwnMigration } from "../../../src/replication/migration/overlap.ts";
import { SAMPLED_ROWS } from "../../../src/replication/migration/own_rows.ts";
import { readAppliedSchema } from "../../../src/schema/cluster_schema.ts";
import { countPending } from "../../../src/sqlite/changelog/change_log.ts";
import { openDatabase } from "../../../src/sqlite/driver/connection.ts";
import { updatePendingMigration } from "../../../src/sqlite/metadata/pending_migration.ts";
import { type ImageNode, imagePair } from "../../harness/in_process/image_pair.ts";
import { describeDatabase } from "../../harness/in_process/migrating_cluster.ts";

const SHOP = `CREATE TABLE item(id INTEGER PRIMARY KEY, name TEXT, price INT); CREATE INDEX by_price ON item(price);
  CREATE TABLE tag(name TEXT PRIMARY KEY, uses INT); INSERT INTO tag VALUES ('new', 1), ('old', 2);
  INSERT INTO item VALUES (1, 'tea', 5), (2, 'jam', 7), (3, 'oil', 9), (4, 'rye', 2)`;
const rebuild = (columns: string, values: string) =>
  `CREATE TABLE new__item(id INTEGER PRIMARY KEY, ${columns}); INSERT INTO new__item SELECT id, ${values} FROM item;
  DROP TABLE item; ALTER TABLE new__item RENAME TO item`;
const SECOND_RELEASES = {
  "a backfill": "ALTER TABLE item ADD COLUMN tax INT; UPDATE item SET tax = id",
  "a rebuild": rebuild("name TEXT, price INT, tax INT", "name, price, id"),
};
const THIRD_RELEASES = [
  "CREATE TABLE shelf(name TEXT PRIMARY KEY); INSERT INTO shelf VALUES ('top'); DROP TABLE tag",
  "ALTER TABLE item ADD COLUMN code; UPDATE item SET code = -id; CREATE UNIQUE INDEX by_code ON item(code)",
  "ALTER TABLE item DROP COLUMN tax; ALTER TABLE item ADD COLUMN tax INT; UPDATE item SET tax = id; ALTER TABLE tag RENAME TO label",
  "ALTER TABLE item RENAME COLUMN name TO title; ALTER TABLE item RENAME TO product",
  rebuild("name TEXT NOT NULL, price INT, tax TEXT, stock INT NOT NULL", "name, price, tax || '%', 10 * id"),
];
const hasDiscarded = ({ events }: ImageNode) => events.some(([code]) => code === "migrationDiscarded");

for (const route of ["image", "snapshot"] as const) {
  for (const [name, second] of Object.entries(SECOND_RELEASES)) {
    test(`a node that is ahead keeps the writes of both sides when it receives the ${route} of ${name}`, async () => {
      for (const third of THIRD_RELEASES) {
        await using pair = await imagePair(SHOP);
        const { a, b } = pair;
        pair.run(
          [a],
          "UPDATE item SET name = 'chai' WHERE id = 1; DELETE FROM item WHERE id = 4; UPDATE tag SET uses = 0",
        );
        pair.run([b], "UPDATE item SET price = 8 WHERE id = 2; INSERT INTO item VALUES (50, 'gin', 1)");
        pair.run([a, b], `${second}; PRAGMA user_version = 2`);
        pair.install(b);
        pair.run([b], `${third}; PRAGMA user_version = 3`);
        pair.exchange(route);
        assert.ok(!hasDiscarded(b));
      }
    });
  }

  test(`the ${route} of a contradicting new table replaces only that table, which is saved`, async () => {
    await using pair = await imagePair(SHOP, { journal: "DELETE" });
    const { a, b, plain } = pair;
    pair.run([a], "CREATE TABLE rate(code TEXT PRIMARY KEY, amount); INSERT INTO rate VALUES ('a', 1)");
    b.app.exec("CREATE TABLE rate(code TEXT PRIMARY KEY, note, amount); INSERT INTO rate VALUES ('b', 'sale', 2)");
    plain.exec("INSERT INTO rate VALUES ('b', 2)");
    pair.run([b], "ALTER TABLE tag ADD COLUMN color; UPDATE tag SET color = name; CREATE TABLE shelf AS SELECT 1 AS n");
    pair.exchange(route);
    using saved = openDatabase(`${b.folder}/discarded-migration.db`);
    assert.deepEqual(saved.prepare("SELECT note FROM __marmot__rows_rate").all(), [["sale"]]);
    assert.deepEqual(b.events.map(([code]) => code), ["migrationDiscarded", "rowsDoNotFit"]);
  });

  test(`the ${route} of a contradicting change to an older table changes nothing`, async () => {
    const unique = "ALTER TABLE item ADD COLUMN code; CREATE UNIQUE INDEX by_code ON item(code)";
    for (
      const sql of ["ALTER TABLE item ADD COLUMN tax TEXT", rebuild("name TEXT, cents INT", "name, price"), unique]
    ) {
      await using pair = await imagePair(SHOP);
      const { a, b } = pair;
      a.app.exec(SECOND_RELEASES["a rebuild"]);
      b.app.exec(`${sql}; UPDATE tag SET uses = 3`);
      const before = describeDatabase(b.app);
      assert.equal(pair.send(a, route), "the cluster defines item differently", sql);
      assert.deepEqual(describeDatabase(b.app), before);
      assert.ok(awaitsOwnMigration(b.db, readAppliedSchema(a.db)));
    }
  });

  test(`a column that a node has added survives the ${route} of a rebuild`, async () => {
    await using pair = await imagePair(SHOP);
    pair.run([pair.a], SECOND_RELEASES["a rebuild"]);
    pair.run([pair.b], "ALTER TABLE item ADD COLUMN note; UPDATE item SET note = 'sale', price = 1 WHERE id = 2");
    pair.exchange(route);
  });

  test(`the first ${route} drops only what its origin has dropped`, async () => {
    await using pair = await imagePair(`${SHOP}; CREATE VIEW old AS SELECT 1`, { isAgreed: false });
    const { a, b } = pair;
    pair.run(
      [a],
      `DROP INDEX by_price; DROP VIEW old; ALTER TABLE item DROP COLUMN price; ALTER TABLE item ADD COLUMN stars;
      ALTER TABLE tag RENAME TO label; PRAGMA user_version = 1`,
    );
    pair.run(
      [b],
      `ALTER TABLE item ADD COLUMN note TEXT; UPDATE item SET note = name; CREATE INDEX by_name ON item(name);
      CREATE TABLE shelf AS SELECT 1 AS n; CREATE TRIGGER counting AFTER INSERT ON item BEGIN UPDATE shelf SET n = n + 1; END`,
    );
    for (const [db, table] of [[pair.plain, "label"], [b.app, "tag"]] as const) {
      db.exec(`ALTER TABLE ${table} ADD COLUMN color; UPDATE ${table} SET color = name`);
    }
    pair.exchange(route);
    assert.ok(!hasDiscarded(b));
  });
}

test("a node that is ahead keeps the values that its migration has converted without triggers", async () => {
  await using pair = await imagePair(SHOP);
  const { a, b } = pair;
  pair.run([a, b], `${SECOND_RELEASES["a rebuild"]}; PRAGMA user_version = 2`);
  pair.run([b], "UPDATE item SET price = 100 * price; PRAGMA user_version = 3");
  pair.exchange();
});

test("an uncaptured insert of a node that is ahead survives a patch with its ID", async () => {
  await using pair = await imagePair(SHOP);
  const { a, b } = pair;
  pair.run([a, b], "PRAGMA user_version = 2");
  pair.run([a], "INSERT INTO item(name) VALUES ('of a')");
  pair.run([b], `${rebuild("name TEXT NOT NULL, price INT", "name, price")}; PRAGMA user_version = 3`);
  pair.run([b], "INSERT INTO item(name) VALUES ('of b')");
  pair.exchange();
});

test("a row that violates a further migration is logged, and updates of an added column stay pending", async () => {
  await using pair = await imagePair(SHOP);
  const { a, b } = pair;
  pair.run([a, b], `${SECOND_RELEASES["a rebuild"]}; PRAGMA user_version = 2`);
  a.app.exec("INSERT INTO item(name) VALUES ('tea')");
  pair.run([b], "CREATE UNIQUE INDEX by_name ON item(name); ALTER TABLE item ADD COLUMN note; PRAGMA user_version = 3");
  pair.install(b);
  pair.run([b], "UPDATE item SET note = 'sale' WHERE id = 2");
  pair.send(a);
  assert.deepEqual(countPending(b.db).map(({ entries }) => entries), [1]);
  assert.deepEqual((await listConflicts(b.dbPath, {})).map(({ kind }) => kind), ["skipped"]);
  pair.exchange();
});

test("a snapshot keeps an uncaptured insert with a text key, but no row that the cluster has deleted", async () => {
  await using pair = await imagePair(SHOP);
  const { a, b } = pair;
  pair.run(
    [a, b],
    `CREATE TABLE new__tag(name TEXT PRIMARY KEY, uses INT NOT NULL); INSERT INTO new__tag SELECT * FROM tag;
    DROP TABLE tag; ALTER TABLE new__tag RENAME TO tag`,
  );
  pair.run([a], "DELETE FROM tag WHERE name = 'old'");
  pair.run([b], "INSERT INTO tag VALUES ('added', 1)");
  pair.exchange("snapshot");
});

test("a node that is a migration behind keeps its writes in a keyless table that gains a column", async () => {
  for (const route of ["image", "snapshot"] as const) {
    await using pair = await imagePair("CREATE TABLE link(y, x); INSERT INTO link VALUES (1, 2), (3, 4), (5, 6)");
    const { a, b } = pair;
    pair.run([b], "INSERT INTO link VALUES (1, 2), (7, 8); DELETE FROM link WHERE y = 3");
    pair.run([a, b], "INSERT INTO link VALUES ('seed', 0); PRAGMA user_version = 2");
    pair.run([a], "ALTER TABLE link ADD COLUMN rank DEFAULT 1; PRAGMA user_version = 3");
    pair.exchange(route);
  }
});

test("a node that is a migration behind keeps its writes in a column that gets another name or type", async () => {
  const releases = ["ALTER TABLE item RENAME price TO cost", rebuild("name TEXT, price TEXT, tax", "name, price, tax")];
  for (const route of ["image", "snapshot"] as const) {
    for (const third of releases) {
      await using pair = await imagePair(`${SHOP}${", (NULL, 'egg', 3)".repeat(SAMPLED_ROWS)}`);
      const { a, b } = pair;
      pair.run(
        [b],
        "UPDATE item SET price = iif(id = 2, 8, NULL) WHERE id > 1; INSERT INTO item VALUES (500, 'gin', 1)",
      );
      pair.run([a, b], "ALTER TABLE item ADD COLUMN tax; PRAGMA user_version = 2");
      pair.run([a], `${third}; PRAGMA user_version = 3`);
      pair.exchange(route);
    }
  }
});

for (const route of ["image", "snapshot"] as const) {
  for (const name of ["gin", "tea"]) {
    test(`the first ${route} keeps another node's UNIQUE index unless the row ${name} violates it`, async () => {
      for (const isAhead of [false, true]) {
        await using pair = await imagePair(SHOP, { isAgreed: false, journal: isAhead ? "WAL" : "DELETE" });
        const { a, b, plain } = pair;
        const [indexed, other] = isAhead ? [a, b] : [b, a];
        const index = "CREATE UNIQUE INDEX by_name ON item(name)";
        for (const db of name === "gin" ? [indexed.app, plain] : [indexed.app]) db.exec(index);
        pair.run([other], `INSERT INTO item VALUES (9, '${name}', 1)`);
        pair.run([other], "ALTER TABLE item ADD COLUMN stars; PRAGMA user_version = 1");
        if (isAhead) updatePendingMigration(b.db, () => ({}));
        pair.exchange(route);
        assert.deepEqual(b.events.map(([code]) => code), name === "gin" ? [] : ["uniqueIndexDropped"]);
      }
    });
  }

  test(`a node that is ahead reports that the ${route} fills a column that it has added again`, async () => {
    await using pair = await imagePair(SHOP);
    const { a, b } = pair;
    pair.run([a, b], `${SECOND_RELEASES["a backfill"]}; PRAGMA user_version = 2`);
    pair.run([b], "ALTER TABLE item DROP COLUMN tax; ALTER TABLE item ADD COLUMN tax INT; PRAGMA user_version = 3");
    pair.send(a, route);
    assert.equal(b.events.find(([code]) => code === "columnValuesUncertain")?.[1].columns, "item.tax");
  });
}

test("each value of a snapshot's dropped column is listed, also beyond the conflict log's limit", async () => {
  const count = 14_000;
  await using pair = await imagePair(`CREATE TABLE item(id INTEGER PRIMARY KEY, name TEXT, price INT, most REAL);
    WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT ${count})
    INSERT INTO item SELECT i, printf('%0500d', i), 1, 9e999 FROM n`);
  const { a, b } = pair;
  pair.run([a, b], "CREATE INDEX by_price ON item(price); PRAGMA user_version = 2");
  pair.install(b);
  pair.run([b], `${rebuild("price INT", "price")}; PRAGMA user_version = 3`);
  pair.exchange("snapshot");
  const logged = (await listConflicts(b.dbPath, {})).map(({ loser }) => loser.row!);
  assert.deepEqual(
    logged.map(({ name }) => Number(name)).sort((x, y) => x - y),
    Array.from({ length: count }, (_, i) => i + 1),
  );
  assert.deepEqual(b.events.find(([code]) => code === "rewindOverflowed")?.[1], { rows: count - 10_000 });
  const request = { table: undefined, since: undefined, restore: [], force: false, dismiss: [], all: false };
  const { json } = await conflicts({ dbPath: b.dbPath } as CommandContext, request);
  assert.deepEqual([logged[0]!.most, JSON.parse(JSON.stringify([...json as Iterable<unknown>]))[0].loser.row.most], [
    Infinity,
    "Infinity",
  ]);
});

for (const column of ["rowid", "true"]) {
  test(`the values of a dropped column named ${column} are logged`, async () => {
    await using pair = await imagePair(`CREATE TABLE item(id INTEGER PRIMARY KEY, "${column}" TEXT, price INT);
      INSERT INTO item VALUES (1, 'tea', 5)`);
    const { a, b } = pair;
    pair.run([a, b], "CREATE INDEX by_price ON item(price); PRAGMA user_version = 2");
    pair.install(b);
    pair.run([b], `${rebuild("price INT", "price")}; PRAGMA user_version = 3`);
    pair.exchange("snapshot");
    assert.deepEqual((await listConflicts(b.dbPath, {})).map(({ loser }) => loser.row![column]), ["tea"]);
  });
}
