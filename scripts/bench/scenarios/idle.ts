/** Measures the CPU usage, memory usage and startup time of idle nodes, with few tables and with many. */
import { setTimeout as sleep } from "node:timers/promises";
import { SCHEMA, startCluster, TABLE_COUNT } from "../cluster.ts";
import { diffCpuSeconds, readMemoryUsage, readThreadCpuSeconds } from "../processes.ts";
import { Measurement } from "../results.ts";
import { measureSystems, NS_PER_MS, NS_PER_SECOND, type Scenario } from "../run.ts";
import type { System } from "../systems.ts";

const MANY_TABLES = 2_000;
/** The time allowed for background work to finish after startup. */
const SETTLE_MS = 5_000;
const IDLE_MS = 20_000;
const QUICK_IDLE_MS = 6_000;
const POLL_INTERVAL_S = 0.001;
const TIMEOUT_S = 120;

export const IDLE: Scenario = {
  name: "idle",
  about: "Two idle nodes, with 3 tables and with 2,000 additional tables.",
  measure: async (run) => {
    const results: Measurement[] = [];
    for (const extraTables of [0, MANY_TABLES]) {
      results.push(
        ...await measureSystems(
          run,
          (system) => new Measurement("idle", system.name, `${TABLE_COUNT + extraTables} tables`, 0),
          (result, system) => measureRound(result, system, extraTables, run.quick ? QUICK_IDLE_MS : IDLE_MS),
        ),
      );
    }
    return results;
  },
};

async function measureRound(
  result: Measurement,
  system: System,
  extraTables: number,
  idleMs: number,
): Promise<string> {
  const tables = Array.from(
    { length: extraTables },
    (_, index) => `CREATE TABLE more_${index}(id TEXT PRIMARY KEY, v);`,
  );
  await using cluster = await startCluster({ system, schema: SCHEMA + tables.join("\n") }, TABLE_COUNT + extraTables);
  await sleep(SETTLE_MS);
  const [a, b] = [cluster.node(0), cluster.node(1)];
  const before = [await a.app.now(), await readThreadCpuSeconds(a.pid), await readThreadCpuSeconds(b.pid)] as const;
  await sleep(idleMs);
  const after = [await a.app.now(), await readThreadCpuSeconds(a.pid), await readThreadCpuSeconds(b.pid)] as const;
  const elapsed = (after[0] - before[0]) / NS_PER_SECOND;
  const resident = (await readMemoryUsage(a.pid)).resident;
  await b.stop();
  await a.app.script("INSERT INTO mark VALUES (1, 1)");
  const watching = b.reader.watch("SELECT max(id) FROM mark", 1, POLL_INTERVAL_S, TIMEOUT_S);
  const spawnedAt = await a.app.now();
  await b.spawn();
  const at = (await watching).seen.at(-1)?.[1];
  if (at === undefined) throw new Error("The restarted node did not receive any changes");
  const cpu = (diffCpuSeconds(before[1], after[1]) + diffCpuSeconds(before[2], after[2])) / 2 / elapsed;
  result.add({ idleCpu: cpu, resident, start: (at - spawnedAt) / NS_PER_MS });
  return `${(cpu * 100).toFixed(2)} % of a core, ${resident.toFixed(0)} MB, ` +
    `start ${((at - spawnedAt) / NS_PER_MS).toFixed(0)} ms`;
}
