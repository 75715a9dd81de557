import assert from "node:assert/strict";
import { cp, readFile, rm } from "node:fs/promises";
import { join } from "node:path";
import { test } from "node:test";
import { fileURLToPath } from "node:url";
import { createEmptyCluster, haveAlembic, type Installed, runInstalled } from "../harness/applications.ts";
import { type TestNode, waitUntil } from "../harness/cluster.ts";

const PROJECT = fileURLToPath(new URL("./alembic/", import.meta.url));
const LEDGER = "alembic_version";

/** The shop on one node; its revisions are made there, by comparing the models with the database. */
class Shop {
  version = 1;

  constructor(readonly node: TestNode, private readonly alembic: Installed, readonly folder: string) {}

  /** @returns the revision that Alembic has written */
  async revise(name: string, env: Record<string, string> = {}): Promise<string> {
    const said = await this.run(["-m", "alembic", "revision", "--autogenerate", "-m", name, "--rev-id", name], env);
    const path = /Generating (\S+\.py)/.exec(said.replaceAll(/\s*\n\s*/g, ""))?.[1];
    assert.ok(path !== undefined, said);
    return await readFile(path, "utf8");
  }

  run(args: readonly string[], env: Record<string, string> = {}, input?: string): Promise<string> {
    const all = { SHOP_DATABASE: this.node.path, SHOP_VERSION: String(this.version), ...env };
    return runInstalled(this.alembic, args, { cwd: this.folder, env: all, ...(input === undefined ? {} : { input }) });
  }

  /** Python code with the models and a session at hand. */
  orm(code: string): Promise<string> {
    return this.run(["shop.py"], {}, code);
  }
}

test("a revision that Alembic made by itself drops Marmot's tables, and the shop goes on", async (context) => {
  const alembic = await haveAlembic(context);
  if (alembic === undefined) return;
  await using cluster = await createEmptyCluster(2);
  const folder = cluster.folder.file("shop");
  await cp(PROJECT, folder, { recursive: true });
  const [a, b] = cluster.nodes.map((node) => new Shop(node, alembic, folder)) as [Shop, Shop];
  await a.revise("first");
  for (const shop of [a, b]) {
    await shop.run(["-m", "alembic", "upgrade", "head"]);
    await shop.node.start();
  }
  await a.orm("session.add(Customer(email='ada@x', name='Ada'))");
  await cluster.converged({ except: [LEDGER] });

  a.version = b.version = 2;
  const told = await a.revise("told", { SHOP_KEEPS_MARMOT: "1" });
  assert.doesNotMatch(told, /__marmot__/);
  assert.match(told, /create_table\('coupon'/);
  await rm(join(folder, "versions", "told_told.py"));
  assert.match(await a.revise("second"), /drop_table\('__marmot__cursors'\)/);
  for (const shop of [a, b]) {
    await shop.run(["-m", "alembic", "upgrade", "head"]);
    const isBack = async () => (await shop.node.app.replicationState()).captured.includes("coupon");
    await waitUntil("Marmot's tables are there again", isBack, { nodes: [shop.node] });
  }
  await a.orm("session.add_all([Customer(email='ben@x', name='Ben', plan='free'), Coupon(code='c1')])");
  await b.orm("session.get(Customer, 'ada@x').plan = 'paid'");
  const both =
    "SELECT group_concat(email || plan), (SELECT count(*) FROM coupon) FROM (SELECT * FROM customer ORDER BY 1)";
  const arrived = async ({ node }: Shop) => String(await node.app.run(both)) === "ada@xpaid,ben@xfree,1";
  const nodes = cluster.nodes;
  await waitUntil("what both wrote is on both", async () => await arrived(a) && await arrived(b), { nodes });
  await cluster.converged({ except: [LEDGER] });
});
