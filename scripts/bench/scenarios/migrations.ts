/** Measures what migrations and bulk changes of a large table cost a site and its visitors. */
import { copyFileSync, statSync } from "node:fs";
import { join } from "node:path";
import process from "node:process";
import { DatabaseSync } from "node:sqlite";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { waitUntil } from "../../../tests/harness/cluster.ts";
import { runProgram } from "../../../tests/harness/process.ts";
import { tempFolder } from "../../../tests/harness/tmp.ts";
import { listProcessTree, readMemoryUsage, readProcessName } from "../processes.ts";
import { Measurement } from "../results.ts";
import { measureRound, type Run, type Scenario } from "../run.ts";
import { waitUntilWritable } from "../site/clients.ts";
import { type ServedNode, type ServedSite, startSite, WAIT } from "../site/served_site.ts";
import { runVisitors } from "../site/visitors.ts";
import type { System } from "../systems.ts";

const ROWS = { quick: 20_000, normal: 1_000_000, large: 10_000_000 };
const APPLICATION = fileURLToPath(new URL("../site/application.ts", import.meta.url));
const SAMPLE_INTERVAL_MS = 500;
/** Checkpoints and cleanup can still delay visitors after every node has the result. */
const AFTERMATH_MS = 3_000;
const BUSY_TIMEOUT_MS = 60_000;
const COLUMNS = "id INTEGER PRIMARY KEY AUTOINCREMENT, author INT NOT NULL, created INT NOT NULL, body TEXT NOT NULL";
const INDEX = "CREATE INDEX post_author ON post(author)";
const EXECUTE = [
  "python3",
  "-c",
  `import sqlite3, sys
sqlite3.connect(sys.argv[1], timeout=${BUSY_TIMEOUT_MS / 1_000}).executescript(sys.argv[2])`,
];

/** These run in order on one table. */
const OPERATIONS: Readonly<Record<string, string>> = {
  "Add a column": "ALTER TABLE post ADD COLUMN note TEXT",
  "Create an index": "CREATE INDEX post_created ON post(created)",
  "Rebuild, constant": buildRebuild("state TEXT", "'open'"),
  "Rebuild, computed": buildRebuild("day INT", "id + 1"),
  "Update every row": "UPDATE post SET created = -created",
  "Delete half": "DELETE FROM post WHERE id <= (SELECT max(id) / 2 FROM post)",
  "VACUUM": "VACUUM",
};

export const MIGRATIONS: Scenario = {
  name: "migrations",
  about: "Migrations and bulk changes of a large table under `marmot lock`, next to bare SQLite.",
  async measure(run) {
    const rows = run.quick ? ROWS.quick : run.large ? ROWS.large : ROWS.normal;
    const results = run.systems.map(({ name }) =>
      Object.keys(OPERATIONS).map((variant) => new Measurement("migrations", name, variant, rows))
    );
    for (let round = 1; round <= run.rounds; round++) {
      for (const [index, system] of run.systems.entries()) await measureSite(run, round, system, results[index]!);
    }
    return results.flat();
  },
};

function buildRebuild(column: string, value: string): string {
  return `BEGIN IMMEDIATE;
    CREATE TABLE new_post(${COLUMNS}, ${column} NOT NULL);
    INSERT INTO new_post SELECT id, author, created, body, ${value} FROM post;
    DROP TABLE post;
    ALTER TABLE new_post RENAME TO post;
    ${INDEX};
    COMMIT`;
}

function createTables(path: string, rows: number): void {
  using db = new DatabaseSync(path);
  db.exec(`
    CREATE TABLE issue(id INTEGER PRIMARY KEY AUTOINCREMENT, number INT NOT NULL UNIQUE, title TEXT);
    CREATE TABLE post(${COLUMNS});
    WITH RECURSIVE ids(id) AS (SELECT 1 UNION ALL SELECT id + 1 FROM ids LIMIT ${rows})
    INSERT INTO post SELECT id, abs(random() % 5000), 1700000000 + id, hex(randomblob(200)) FROM ids;
    ${INDEX}`);
}

async function measureSite(run: Run, round: number, system: System, results: readonly Measurement[]): Promise<void> {
  await using bareFolder = await tempFolder();
  const bare = bareFolder.file("bare.db");
  await using site = await startSite(system, {
    nodes: 3,
    application: (port) => [process.execPath, "run", "-qA", "--no-config", APPLICATION, "app.db", String(port)],
    prepare(folder) {
      createTables(join(folder, "app.db"), results[0]!.rows);
      copyFileSync(join(folder, "app.db"), bare);
    },
  });
  const databaseBytes = statSync(bare).size;
  for (const result of results) {
    await measureRound(run, round, result, async () => {
      const { grownBytes, ...figures } = await measureOperation(system, site, bare, OPERATIONS[result.variant]!);
      result.add({ ...figures, diskGrowth: grownBytes / databaseBytes });
      return `${figures.migrated.toFixed(1)} s, bare ${figures.bareMigration.toFixed(1)} s`;
    });
    // The remaining operations build on this one.
    if (result.failures.length > 0) return;
  }
}

async function measureOperation({ program }: System, site: ServedSite, bare: string, sql: string) {
  const bareMigration = await timeCommand([...EXECUTE, bare, sql]);
  const paths = site.nodes.map(({ folder }) => join(folder, "app.db"));
  const [expected, ended] = [readOutline(bare), new AbortController()];
  const migrate = async () => {
    const start = performance.now();
    const lockTime = await timeCommand([...program!, "lock", paths[0]!, "--", ...EXECUTE, paths[0]!, sql]);
    const hasArrived = () => Promise.resolve(paths.every((path) => readOutline(path) === expected));
    await waitUntil("every node has the result", hasArrived, WAIT);
    await waitUntilWritable(site);
    const migrated = (performance.now() - start) / 1_000;
    await sleep(AFTERMATH_MS);
    return { bareMigration, lockTime, migrated, migratedFactor: migrated / bareMigration };
  };
  const [peaks, waits, times] = await Promise.all([
    Promise.all(site.nodes.map((node) => watchNode(node, ended.signal))),
    runVisitors(site.ports, ended.signal),
    sleep(SAMPLE_INTERVAL_MS).then(migrate).finally(() => ended.abort()),
  ]);
  if (new Set([bare, ...paths].map(sumColumns)).size > 1) throw new Error("A node differs from the bare database.");
  const migrationMemory = Math.max(...peaks.map(({ memoryMb }) => memoryMb));
  return { ...times, ...waits, migrationMemory, grownBytes: Math.max(...peaks.map(({ grownBytes }) => grownBytes)) };
}

/** Returns the command's duration in seconds. */
async function timeCommand(command: readonly string[]): Promise<number> {
  const start = performance.now();
  const { code, stderr } = await runProgram(command, WAIT);
  if (code !== 0) throw new Error(`${command[0]} exited with ${code}: ${stderr}`);
  return (performance.now() - start) / 1_000;
}

/** Returns the table's indexes and its first and last row, which are cheap enough to poll. */
function readOutline(path: string): string {
  using db = new DatabaseSync(path, { timeout: BUSY_TIMEOUT_MS });
  const queries = [
    "SELECT name FROM pragma_index_list('post') ORDER BY name",
    "SELECT * FROM post ORDER BY id LIMIT 1",
    "SELECT * FROM post ORDER BY id DESC LIMIT 1",
  ];
  return JSON.stringify(queries.map((query) => db.prepare(query).all()));
}

function sumColumns(path: string): string {
  using db = new DatabaseSync(path, { timeout: BUSY_TIMEOUT_MS });
  const columns = db.prepare("SELECT name, type FROM pragma_table_info('post')").all();
  const sums = columns.map(({ name, type }) =>
    type === "TEXT" ? `total(unicode(${name}))` : `total(${name} % 1000003)`
  );
  return JSON.stringify(db.prepare(`SELECT ${sums.join(", ")} FROM post NOT INDEXED`).all());
}

/** Samples the peak memory of a node with its broker, and the peak growth of its directory. */
async function watchNode(node: ServedNode, stop: AbortSignal): Promise<{ memoryMb: number; grownBytes: number }> {
  const pids = [node.process.pid];
  for (const pid of await listProcessTree(node.process.pid)) {
    if ((await readProcessName(pid)).startsWith("nats")) pids.push(pid);
  }
  const before = await readDiskBytes(node.folder);
  let [memoryMb, grownBytes] = [0, 0];
  for (; !stop.aborted; await sleep(SAMPLE_INTERVAL_MS)) {
    const usages = await Promise.all(pids.map(readMemoryUsage));
    memoryMb = Math.max(memoryMb, usages.reduce((sum, { resident }) => sum + resident, 0));
    grownBytes = Math.max(grownBytes, await readDiskBytes(node.folder) - before);
    // Like an application without persistent connections, this keeps opening the database.
    readOutline(join(node.folder, "app.db"));
  }
  return { memoryMb, grownBytes };
}

async function readDiskBytes(folder: string): Promise<number> {
  // du exits with 1 if a file disappears meanwhile, but still prints the total.
  const { stdout, stderr } = await runProgram(["du", "--summarize", "--block-size=1", folder]);
  if (stdout === "") throw new Error(`Cannot measure the size of ${folder}: ${stderr}`);
  return Number.parseInt(stdout);
}
