/** Upgrades sidecars through generated migrations, which each machine runs unless its file lists them, beside writers. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { describeDatabase, type MigratingNode } from "../harness/migrating_cluster.ts";
import { Random } from "../harness/random.ts";
import { INITIAL_SCHEMA, RandomMigrations } from "../harness/random_migrations.ts";
import { forEachSeed } from "../harness/seeds.ts";
import { migrateOnce, startSidecars } from "../harness/upgrading_cluster.ts";

const SCHEMA = `${INITIAL_SCHEMA}; DROP TABLE search; CREATE TABLE visit(id INTEGER PRIMARY KEY, number INT)`;
const VISIT_INTERVAL_MS = 70;

test("an upgrade in any order leaves every node with the schema and rows of one file", () =>
  forEachSeed(2, async (seed) => {
    await using cluster = await startSidecars(SCHEMA, seed % 2 === 0 ? "WAL" : "DELETE");
    const { nodes, plain } = cluster;
    const random = new Random(seed);
    const generator = new RandomMigrations(plain, random);
    const generate = (kind: "write" | "step") => generator.run(kind).replace(/^BEGIN IMMEDIATE;|COMMIT$/g, "");
    let visits = 0;
    const visit = ({ app }: MigratingNode) => {
      visits++;
      for (const db of [plain, app]) db.exec(`INSERT INTO visit(number) VALUES (${visits})`);
    };
    for (const order of ["turns", "together", "offline"]) {
      const steps = [generate("write"), generate("step")];
      // SQLite cannot drop a column that the same transaction has renamed, because Marmot's triggers name it.
      while (random.below(3) > 0) {
        steps.push(
          generate(steps.join().includes("RENAME COLUMN") ? "write" : random.pick(["write", "step"] as const)),
        );
      }
      const sql = steps.join("\n");
      migrateOnce(plain, order, "");
      const start = (node: MigratingNode) => {
        visit(node);
        migrateOnce(node.app, order, sql);
        visit(node);
      };
      const lacksMigration = (node: MigratingNode) => !node.column("SELECT * FROM schema_migrations").includes(order);
      nodes.push(nodes.shift()!);
      const [first, second, third] = nodes;
      const writers = setInterval(() => visit(nodes[visits % 3]!), VISIT_INTERVAL_MS);
      try {
        if (order === "offline") await third.stop();
        start(first);
        if (order !== "together") await cluster.until("the migration arrives", () => !lacksMigration(second));
        for (const node of [second, third]) start(node);
        if (order === "offline") await third.start();
        const last = `SELECT 1 FROM visit WHERE number = ${visits}`;
        await cluster.until("later writes arrive", () => first.column(last).length > 0);
        clearInterval(writers);
        await cluster.settle();
        cluster.assertResults("SELECT number FROM visit");
        assert.deepEqual({ ...describeDatabase(first.app), visit: [] }, { ...describeDatabase(plain), visit: [] });
      } catch (error) {
        throw new Error(`${(error as Error).stack}\n${order}: ${sql}`);
      } finally {
        clearInterval(writers);
      }
    }
  }));
