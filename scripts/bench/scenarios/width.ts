/** Measures commands and routes at a usual size and at ten times that, to reveal costs that grow faster than their input. */
import { mkdir } from "node:fs/promises";
import { getOrCreate } from "../../../src/core/maps.ts";
import { tempFolder } from "../../../tests/harness/runner/tmp.ts";
import { freePort } from "../../../tests/harness/servers/nats.ts";
import { runChecked } from "../large/blog_cluster.ts";
import { Measurement } from "../results.ts";
import { measureRound, type Run, type Scenario } from "../run.ts";
import type { System } from "../systems.ts";
import { MeteredPair, type StepCost } from "../width/metered_pair.ts";
import { buildFileTableSql, buildMixedSchemaSql } from "../width/schemas.ts";

const FACTOR = 10;
const SCRAPES = 10;
const ROWS_PER_SMALL_TABLE = 10;
const LONG_TABLES = 5;
const SHARDED_ROWS = 20_000;
const BYTES_PER_MB = 1_000_000;

/** A property of the database or the cluster that grows. */
interface Dimension {
  /** Follows the two sizes in the name of a result. */
  readonly unit: string;
  readonly usualSize: number;
  readonly quickSize: number;
  measureSteps(pair: MeteredPair, size: number): Promise<void>;
}

const DIMENSIONS: readonly Dimension[] = [
  { unit: "tables", usualSize: 100, quickSize: 10, measureSteps: measureTables },
  { unit: "rows", usualSize: 20_000, quickSize: 2_000, measureSteps: measureRows },
  { unit: "MB in a row", usualSize: 5, quickSize: 1, measureSteps: measureLargeRow },
  { unit: "shards", usualSize: 2, quickSize: 1, measureSteps: measureShards },
];

export const WIDTH: Scenario = {
  name: "width",
  about: "Two sidecars run everyday steps with ten times the tables, rows, bytes in a row and shards.",
  rounds: 1,
  async measure(run) {
    const results: Measurement[] = [];
    for (const system of run.systems) {
      for (const dimension of DIMENSIONS) results.push(...await measureDimension(run, system, dimension));
    }
    return results;
  },
};

/** Returns one result for each step, preceded by one for the whole dimension if a round has failed. */
async function measureDimension(run: Run, system: System, dimension: Dimension): Promise<Measurement[]> {
  const size = run.quick ? dimension.quickSize : dimension.usualSize;
  const sizes = `${size.toLocaleString("en")} and ${(FACTOR * size).toLocaleString("en")} ${dimension.unit}`;
  const failed = new Measurement("width", system.name, sizes, 0);
  const steps = new Map<string, Measurement>();
  for (let round = 1; round <= run.rounds; round++) {
    await measureRound(run, round, failed, async () => {
      const usual = await measureSize(system, dimension, size);
      for (const [step, { cpuSeconds, memory }] of await measureSize(system, dimension, FACTOR * size)) {
        const usualCpu = usual.get(step)!.cpuSeconds;
        getOrCreate(steps, step, () => new Measurement("width", system.name, `${sizes}: ${step}`, 0))
          .add({
            usualCpu,
            tenfoldCpu: cpuSeconds,
            growth: cpuSeconds / usualCpu,
            ...memory > 0 && { stepMemory: memory },
          });
      }
      return "all steps have ended";
    });
  }
  return [...failed.failures.length > 0 ? [failed] : [], ...steps.values()];
}

async function measureSize(system: System, dimension: Dimension, size: number): Promise<Map<string, StepCost>> {
  await using pair = await MeteredPair.create(system);
  await dimension.measureSteps(pair, size);
  return pair.costs;
}

async function measureTables(pair: MeteredPair, tables: number): Promise<void> {
  const address = `127.0.0.1:${await freePort()}`;
  await pair.createDatabase(buildMixedSchemaSql(tables, ROWS_PER_SMALL_TABLE));
  await pair.addNode(["--http", address], "first start");
  await pair.addNode([], "join");
  await pair.measureStep(`${SCRAPES} scrapes`, () => scrapeMetrics(address));
  await measureCommand(pair, "status");
  await measureDataCommands(pair);
  await pair.measureStep("`ADD COLUMN`", () =>
    pair.replicate(
      "BEGIN IMMEDIATE; ALTER TABLE users_0 ADD COLUMN email TEXT; PRAGMA user_version = 2; COMMIT",
      "SELECT user_version FROM pragma_user_version",
      2,
    ));
  await pair.stopNodes();
  await measureCommand(pair, "cleanup");
}

async function measureRows(pair: MeteredPair, rows: number): Promise<void> {
  await startPair(pair, buildMixedSchemaSql(LONG_TABLES, rows / LONG_TABLES));
  await measureDataCommands(pair);
}

async function measureLargeRow(pair: MeteredPair, megabytes: number): Promise<void> {
  const bytes = megabytes * BYTES_PER_MB;
  const insert = `INSERT INTO files(body) VALUES (randomblob(${bytes}))`;
  await startPair(pair, buildFileTableSql());
  await pair.measureStep("insert", () => pair.replicate(insert, "SELECT max(length(body)) FROM files", bytes));
  await pair.measureStep(
    "update of another column",
    () => pair.replicate("UPDATE files SET n = 1", "SELECT n FROM files", 1),
  );
}

async function measureShards(pair: MeteredPair, shards: number): Promise<void> {
  await startPair(pair, buildMixedSchemaSql(LONG_TABLES, SHARDED_ROWS / LONG_TABLES), ["--shards", String(shards)]);
  await measureCommand(pair, "verify");
}

async function startPair(pair: MeteredPair, sql: string, flags: readonly string[] = []): Promise<void> {
  await pair.createDatabase(sql);
  await pair.addNode(flags);
  await pair.addNode(flags);
}

function measureCommand(pair: MeteredPair, name: string, ...args: readonly string[]): Promise<void> {
  return pair.measureStep(`\`${name}\``, () => pair.runMarmot(name, ...args));
}

/** Measures the commands that read all rows. The import undoes an update of one table. */
async function measureDataCommands(pair: MeteredPair): Promise<void> {
  await using folder = await tempFolder();
  const [store, restored] = [folder.file("store"), folder.file("restored.db")];
  const largestCount = "SELECT max(n) FROM users_0";
  await mkdir(store);
  await measureCommand(pair, "verify");
  await measureCommand(pair, "snapshot", "--store", store);
  await pair.measureStep(
    "`restore`",
    () => runChecked([...pair.system.program!, "restore", "--store", store, "--to", restored]),
  );
  await pair.replicate("UPDATE users_0 SET n = 1", largestCount, 1);
  await measureCommand(pair, "import", restored);
  await pair.waitForValue(largestCount, 0);
}

async function scrapeMetrics(address: string): Promise<void> {
  for (let count = 0; count < SCRAPES; count++) {
    const response = await fetch(`http://${address}/metrics`);
    const text = await response.text();
    if (!response.ok) throw new Error(`Cannot read the metrics: ${text}`);
  }
}
