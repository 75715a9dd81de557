/** Measures what many replicated tables cost while only one table is written. */
import { setTimeout as sleep } from "node:timers/promises";
import { type Cluster, createCluster, SCHEMA, TABLE, TABLE_COUNT } from "../cluster.ts";
import { diffCpuSeconds, readMemoryUsage, readThreadCpuSeconds } from "../processes.ts";
import { Measurement, median } from "../results.ts";
import { computeDelays, createWorkload, measureSystems, NS_PER_MS, NS_PER_SECOND, type Scenario } from "../run.ts";
import type { System } from "../systems.ts";

const MANY_TABLES = 1_000;
/** The quick mode measures only the first. Installing ID triggers doubles the time that a node needs to start. */
const MANY_TABLES_VARIANTS = [
  { name: "Text keys", key: "TEXT PRIMARY KEY" },
  { name: "AUTOINCREMENT keys", key: "INTEGER PRIMARY KEY AUTOINCREMENT" },
] as const;
const FULL_LOAD = { rows: 1_000, settleMs: 10_000, idleMs: 20_000 };
const QUICK_LOAD = { rows: 100, settleMs: 500, idleMs: 1_500 };
const PAUSE_S = 0.01;
const POLL_INTERVAL_S = 0.0002;
const READY_POLL_INTERVAL_S = 0.5;
const TIMEOUT_S = 300;

export const ONE_ACTIVE_TABLE: Scenario = {
  name: "many-tables",
  about: "Single-row transactions in one table, 100 per second, with and without 1,000 additional tables.",
  async measure(run) {
    const results: Measurement[] = [];
    const load = run.quick ? QUICK_LOAD : FULL_LOAD;
    for (const { name, key } of MANY_TABLES_VARIANTS.slice(0, run.quick ? 1 : undefined)) {
      results.push(
        ...await measureSystems(
          run,
          (system) => new Measurement("many-tables", system.name, name, load.rows),
          (result, system) => compareSchemas(result, system, key, load),
        ),
      );
    }
    return results;
  },
};

/** Returns the base schema with `count` additional tables, each with five columns and an index. */
function buildSchema(count: number, key: string): string {
  const tables = Array.from(
    { length: count },
    (_, index) =>
      `CREATE TABLE more_${index}(id ${key}, author_id INTEGER NOT NULL, title TEXT NOT NULL, body TEXT, created_at TEXT);
    CREATE INDEX more_${index}_author ON more_${index}(author_id);`,
  );
  return `${SCHEMA} BEGIN; ${tables.join("\n")} COMMIT;`;
}

/** Starts the nodes and waits until each has an ID partition, which is stored together with the last ID trigger. */
async function startNodes({ nodes }: Cluster): Promise<void> {
  // Polling the database would parse the schema again after each batch of triggers, and delay the next batch.
  await Promise.all(
    nodes.map(async (node) => (await node.spawn()).waitFor("capturing", { timeoutMs: TIMEOUT_S * 1_000 })),
  );
  const sql = "SELECT count(*) FROM __marmot__node WHERE name = 'lane'";
  for (const { name, reader } of nodes) {
    if (await reader.waitForRow(sql, [1], READY_POLL_INTERVAL_S, TIMEOUT_S) === null) {
      throw new Error(`Timed out waiting for ${name} to get an ID partition`);
    }
  }
}

async function compareSchemas(
  result: Measurement,
  system: System,
  key: string,
  load: typeof FULL_LOAD,
): Promise<string> {
  const few = await measureOneActiveTable(system, 0, key, load);
  const many = await measureOneActiveTable(system, MANY_TABLES, key, load);
  result.add({
    visibleP50: many.visibleP50,
    tablesLatencyFactor: many.visibleP50 / few.visibleP50,
    tablesCpuFactor: many.activeCpu / few.activeCpu,
    idleCpu: many.idleCpu,
    tablesIdleFactor: many.idleCpu / few.idleCpu,
    resident: many.resident,
    fewTablesResident: few.resident,
  });
  return `p50 ${many.visibleP50.toFixed(2)} ms, ${few.visibleP50.toFixed(2)} ms with ${TABLE_COUNT} tables`;
}

async function measureOneActiveTable(
  system: System,
  tables: number,
  key: string,
  { rows, settleMs, idleMs }: typeof FULL_LOAD,
): Promise<{ visibleP50: number; activeCpu: number; idleCpu: number; resident: number }> {
  await using cluster = await createCluster({ system, schema: buildSchema(tables, key) });
  await startNodes(cluster);
  await cluster.waitUntilReplicating();
  await sleep(settleMs);
  // The first rows warm up the JIT compilers. A bulk write would instead dominate the memory figure.
  await measureMedianDelay(cluster, 1, rows);
  const stopActive = await startCpuMeter(cluster);
  const visibleP50 = await measureMedianDelay(cluster, 1 + rows, rows);
  const activeCpu = await stopActive();
  await sleep(settleMs);
  const stopIdle = await startCpuMeter(cluster);
  await sleep(idleMs);
  const idleCpu = await stopIdle();
  const memory = await Promise.all(cluster.nodes.map(({ pid }) => readMemoryUsage(pid)));
  return { visibleP50, activeCpu, idleCpu, resident: Math.max(...memory.map(({ resident }) => resident)) };
}

/** Returns the median time from commit to visible, in milliseconds. */
async function measureMedianDelay(cluster: Cluster, first: number, rows: number): Promise<number> {
  const [{ seen }, { ends }] = await Promise.all([
    cluster.node(1).reader.watch(`SELECT max(id) FROM ${TABLE}`, first + rows - 1, POLL_INTERVAL_S, TIMEOUT_S),
    cluster.node(0).app.writeThrottled(createWorkload(rows, { first }), PAUSE_S, TIMEOUT_S),
  ]);
  return median(computeDelays(first, ends, seen)) / NS_PER_MS;
}

/** The returned function gives the average share of a core that a node has used since this call. */
async function startCpuMeter(cluster: Cluster): Promise<() => Promise<number>> {
  const sample = async () => ({
    at: await cluster.node(0).app.now(),
    nodes: await Promise.all(cluster.nodes.map(({ pid }) => readThreadCpuSeconds(pid))),
  });
  const before = await sample();
  return async () => {
    const { at, nodes } = await sample();
    const seconds = nodes.reduce((sum, threads, index) => sum + diffCpuSeconds(before.nodes[index]!, threads), 0);
    return seconds / nodes.length / ((at - before.at) / NS_PER_SECOND);
  };
}
