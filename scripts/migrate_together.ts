/**
 * Two nodes whose schema travels run the same migration, the second one up to 3 s later.
 *
 *     deno run --allow-all scripts/migrate_together.ts [--times 50] [django | knex | alembic | sequelize]…
 *
 * It went well when neither fails, both databases end equal, and the migration has run once. What failed is told in full on
 * stderr.
 */
import { cp } from "node:fs/promises";
import process from "node:process";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { parseArgs } from "node:util";
import { emptyCluster, runInstalled } from "../tests/harness/applications.ts";
import { type Cluster, type TestNode, until } from "../tests/harness/cluster.ts";
import { tempFolder } from "../tests/harness/tmp.ts";
import { ensureNpm, ensurePython } from "./applications.ts";

const TIMES = 50;
const LATEST_MS = 3_000;
const SHOWN_CHARS = 300;
/** Which agreement a node has taken up */
const TAKEN = "SELECT (SELECT value FROM __marmot__node WHERE name = 'schema_agreed')";

const DANGLING = "SELECT count(*) FROM pragma_foreign_key_check";

interface Framework {
  /** tables that say when a migration ran on a node, or that one runs there */
  readonly own: readonly string[];
  /** the migrations that have run */
  readonly ledger: string;
  /** how many migrations each version has */
  readonly migrations: readonly number[];
  migrate(node: TestNode, version: number): Promise<string>;
}

const say = (line: string) => void process.stdout.write(`${line}\n`);
const project = (name: string) => fileURLToPath(new URL(`../tests/applications/${name}`, import.meta.url));

async function django(folder: string): Promise<Framework> {
  const installed = await ensurePython("django", say);
  await cp(project("django"), folder, { recursive: true });
  return {
    own: ["django_migrations"],
    ledger: "(SELECT * FROM django_migrations WHERE app = 'shop')",
    migrations: [1, 2, 3, 4],
    migrate({ path }, version) {
      const env = {
        DJANGO_SETTINGS_MODULE: "defaults",
        SHOP_DATABASE: path,
        SHOP_VERSION: String(version),
        PYTHONDONTWRITEBYTECODE: "1",
      };
      return runInstalled(installed, ["manage.py", "migrate", "shop", `000${version}`], { cwd: folder, env });
    },
  };
}

async function knex(): Promise<Framework> {
  const installed = await ensureNpm("knex", say);
  return {
    own: ["knex_migrations", "knex_migrations_lock"],
    ledger: "knex_migrations",
    migrations: [1, 2, 3, 4],
    migrate({ path }, version) {
      const env = { SHOP_DATABASE: path, SHOP_VERSION: String(version) };
      return runInstalled(installed, [project("knex/shop.cjs")], { env, input: "return await knex.migrate.latest()" });
    },
  };
}

async function alembic(folder: string): Promise<Framework> {
  const installed = await ensurePython("alembic", say);
  await cp(project("alembic"), folder, { recursive: true });
  const run = (path: string, version: number, ...args: string[]) => {
    const env = { SHOP_DATABASE: path, SHOP_VERSION: String(version), SHOP_KEEPS_MARMOT: "1" };
    return runInstalled(installed, ["-m", "alembic", ...args], { cwd: folder, env });
  };
  for (const [place, version] of [1, 2].entries()) {
    await run(`${folder}/model.db`, version, "revision", "--autogenerate", "-m", `m${place}`, "--rev-id", `r${place}`);
    await run(`${folder}/model.db`, version, "upgrade", "head");
  }
  return {
    own: [],
    ledger: "alembic_version",
    migrations: [1, 1],
    migrate: ({ path }, version) => run(path, version, "upgrade", `r${version - 1}`),
  };
}

/** It has no ledger: it compares its models with the tables, and changes what differs, without a transaction. */
async function sequelize(): Promise<Framework> {
  const installed = await ensureNpm("schema_tools", say);
  return {
    own: [],
    ledger: "(SELECT 1)",
    migrations: [1, 1],
    migrate({ path }, version) {
      const env = { SHOP_DATABASE: path, SHOP_VERSION: String(version) };
      const input = "await sequelize.sync({ alter: true })";
      return runInstalled(installed, [project("schema_tools/sequelize.cjs")], { env, input });
    },
  };
}

const FRAMEWORKS: Readonly<Record<string, (folder: string) => Promise<Framework>>> = {
  django,
  knex,
  alembic,
  sequelize,
};

/** Each node deploys one version after the other, the second node so much later. Rejects when one of them fails. */
async function migrateBoth(cluster: Cluster, framework: Framework, delay: number, passed: () => void): Promise<void> {
  const { own, ledger, migrations, migrate } = framework;
  let before = new Set<unknown>();
  for (const [place, count] of migrations.entries()) {
    const ends = await Promise.allSettled(cluster.nodes.map(async (node, later) => {
      await sleep(later * delay);
      await migrate(node, place + 1);
    }));
    const failed = ends.filter((end) => end.status === "rejected").map(({ reason }) => String(reason));
    if (failed.length > 0) throw new Error(`version ${place + 1}: ${failed.join("\n")}`);
    const agreed = async () => {
      const taken = new Set(await Promise.all(cluster.nodes.map(({ app }) => app.value(TAKEN))));
      const isNew = taken.size === 1 && !taken.has(null) && taken.isDisjointFrom(before);
      if (isNew) before = taken;
      return isNew;
    };
    await until("all nodes have agreed on the new schema", agreed, { nodes: cluster.nodes });
    // rows that refer to a displaced one are mended behind that
    const areWhole = async () => {
      const isEqual = await cluster.converged({ except: own }).then(() => true, () => false);
      return isEqual && !(await Promise.all(cluster.nodes.map(({ app }) => app.value(DANGLING)))).some(Boolean);
    };
    await until("all nodes are equal, and no row refers to one that is gone", areWhole, { nodes: cluster.nodes });
    for (const { app, name } of cluster.nodes) {
      const ran = await app.value(`SELECT count(*) FROM ${ledger}`);
      if (ran !== count) throw new Error(`${name} has ${ran} migrations of version ${place + 1}`);
    }
    passed();
  }
}

/** What went wrong, without the stack of the framework. */
function reasonOf(error: unknown): string {
  const lines = String(error instanceof Error ? error.message : error).split("\n");
  return lines.filter((line) => /^(version|not within|[a-z]+ has|table| {2}only|[\w.]+(Error|Exception):)/.test(line))
    .map((line) => line.slice(0, SHOWN_CHARS)).join("\n  ");
}

async function main(): Promise<number> {
  const { values, positionals } = parseArgs({ allowPositionals: true, options: { times: { type: "string" } } });
  const times = Number(values.times ?? TIMES);
  let failures = 0;
  for (const name of positionals.length > 0 ? positionals : Object.keys(FRAMEWORKS)) {
    const make = FRAMEWORKS[name];
    if (make === undefined) throw new Error(`Unknown framework ${name}: give ${Object.keys(FRAMEWORKS).join(", ")}`);
    await using folder = await tempFolder();
    const framework = await make(folder.file(name));
    let [passed, failed] = [0, 0];
    while (passed + failed < times) {
      await using cluster = await emptyCluster(2, ["--create", "--wal", "--schema", "replicated"]);
      for (const node of cluster.nodes) await node.start();
      const delay = Math.round((passed + failed) * LATEST_MS / times);
      await migrateBoth(cluster, framework, delay, () => passed++).catch((error) => {
        failed++;
        say(`${name}, the second node ${delay} ms later: ${reasonOf(error)}`);
        process.stderr.write(`${error instanceof Error ? error.message : error}\n`);
      });
    }
    say(`${name}: ${passed} of ${passed + failed} migrations went well`);
    failures += failed;
  }
  return failures === 0 ? 0 : 1;
}

if (import.meta.main) process.exitCode = await main();
