/** Runs variations of e2e/leased_migrations in the simulator. The oracle is the same SQL on one file. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { listConflicts } from "../../src/node/admin/conflicts.ts";
import { listSkipped, rebuild, SHOP, TO_CENTS } from "../harness/applications/leased_shop.ts";
import { stageCluster } from "../harness/simulation/sidecar/staged_cluster.ts";

test("a migration without the lease keeps the confirmed rows that it missed, or reports them", async () => {
  await using cluster = await stageCluster(SHOP, { usesLease: true });
  const { nodes: [a, b], plain } = cluster;
  await a.stop();
  const fitting = `INSERT INTO device VALUES ('phone', 'ann'), ('watch', 'ann'); UPDATE device SET owner = 'bob';
    DELETE FROM device WHERE name = 'watch'; INSERT INTO price(id, amount) VALUES (21, 21)`;
  await b.lock(`${fitting}; INSERT INTO device VALUES ('nobody''s', NULL); INSERT INTO coupon VALUES ('SALE');
    UPDATE price SET note = 'dropped' WHERE id = 1`);
  const migration = `${rebuild("device", "name TEXT NOT NULL, owner TEXT NOT NULL, PRIMARY KEY(name, owner)", "*")};
    DROP TABLE coupon; ALTER TABLE price ADD COLUMN cents INT; UPDATE price SET cents = 100 * amount;
    ALTER TABLE price DROP COLUMN note`;
  a.app.exec(migration);
  a.start();
  plain.exec(`${migration}; ${fitting}`);
  await cluster.assertEqual();
  assert.deepEqual(await listSkipped(a), ["coupon", "device", "price"]);
  assert.ok(a.events.includes("rows_do_not_fit"));
});

test("a migration that all nodes run at once takes effect once", async () => {
  await using cluster = await stageCluster(SHOP, { usesLease: true });
  for (const db of [cluster.plain, ...cluster.nodes.map(({ app }) => app)]) db.exec(TO_CENTS);
  await cluster.assertEqual();
  assert.equal(cluster.nodes.filter(({ events }) => events.includes("migration_repeated")).length, 2);
});

test("migrations of different tables without the lease both take effect", async () => {
  await using cluster = await stageCluster(SHOP, { usesLease: true });
  const { nodes: [a, b], plain } = cluster;
  for (const db of [plain, a.app]) db.exec(TO_CENTS);
  for (const db of [plain, b.app]) db.exec("ALTER TABLE coupon RENAME TO voucher; INSERT INTO voucher VALUES ('SALE')");
  await cluster.assertEqual();
});

test("a receiver's pending writes are kept if they fit, and are otherwise logged", async () => {
  await using cluster = await stageCluster(`${SHOP}; INSERT INTO device VALUES ('phone', 'ann')`, { usesLease: true });
  const { nodes: [a, b], plain } = cluster;
  await b.stop();
  const fitting = `INSERT INTO price VALUES (21, 21, 'new'); UPDATE price SET note = 'edited' WHERE id = 1;
    DELETE FROM price WHERE id = 2; INSERT INTO device VALUES ('watch', 'bob')`;
  b.app.exec(`${fitting}; INSERT INTO price VALUES (22, 300, 'taken'); UPDATE price SET amount = 0 WHERE id = 4;
    UPDATE device SET owner = 'bob'; INSERT INTO coupon VALUES ('SALE')`);
  await cluster.migrate(a, `${TO_CENTS}; DROP TABLE coupon; UPDATE device SET owner = upper(owner)`);
  b.start();
  plain.exec(fitting);
  await cluster.assertEqual();
  assert.deepEqual(await listSkipped(b), ["coupon", "device", "price", "price", "price"]);
  // The delete fits, but has not seen the converted amount.
  const deleted = (await listConflicts(b.path, { table: "price" })).filter(({ loser }) => loser.row?.id === 2);
  assert.deepEqual(deleted.map(({ kind, loser }) => [kind, loser.row?.amount]), [["update/delete", 200]]);
});

test("a pending update of a UNIQUE value does not undo an edit that follows a migration", async () => {
  await using cluster = await stageCluster(
    "CREATE TABLE post(id INTEGER PRIMARY KEY, slug TEXT UNIQUE, text TEXT); INSERT INTO post VALUES (1, 'old', 'first')",
  );
  const { nodes: [a, b], plain } = cluster;
  await b.stop();
  for (const db of [plain, b.app]) db.exec("UPDATE post SET slug = 'new'");
  for (const sql of ["CREATE TABLE tag(name); UPDATE post SET text = 'converted'", "UPDATE post SET text = 'edited'"]) {
    for (const db of [plain, a.app]) db.exec(sql);
    await cluster.settle();
  }
  b.start();
  await cluster.assertEqual();
  assert.deepEqual(await listConflicts(b.path, {}), []);
});
