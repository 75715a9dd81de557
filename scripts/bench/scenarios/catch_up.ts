/** Measures the throughput and memory usage of clearing a backlog after a node or broker outage. */
import { type Cluster, startCluster, TABLE } from "../cluster.ts";
import { startMeter } from "../meter.ts";
import { Measurement } from "../results.ts";
import {
  CHECKSUM_QUERY,
  createWorkload,
  elapsedSeconds,
  measureSystems,
  NS_PER_MS,
  rate,
  type Run,
  type Scenario,
  waitForChecksum,
  warmUp,
  writeBare,
} from "../run.ts";
import type { System } from "../systems.ts";

const PER_TRANSACTION = 100;
const POLL_INTERVAL_S = 0.001;
const TIMEOUT_S = 3_600;
const SIZES = [10_000, 100_000, 1_000_000];
const QUICK_SIZES = [10_000, 100_000];
const LARGE_SIZE = 10_000_000;
const CATCH_UP_ROWS = 1_000_000;

/** The outage to simulate. "replica away" is part of a key in docs/benchmarks/recorded.json. */
type Outage = "replica away" | "writer's Marmot stopped" | "broker stopped";

export const CATCH_UP: Scenario = {
  name: "catch-up",
  about: "A node restarts and applies the changes that were written while it was offline.",
  measure: (run) => measureAll("catch-up", ["replica away"], [run.quick ? 100_000 : CATCH_UP_ROWS], run),
};

export const BACKLOG: Scenario = {
  name: "backlog",
  about: "Changes accumulate in the change log while Marmot or the broker is stopped, and replicate after the restart.",
  measure: (run) => {
    const sizes = run.quick ? QUICK_SIZES : [...SIZES, ...(run.large ? [LARGE_SIZE] : [])];
    return measureAll("backlog", ["writer's Marmot stopped", "broker stopped"], sizes, run);
  },
};

async function measureAll(
  scenario: string,
  outages: readonly Outage[],
  sizes: readonly number[],
  run: Run,
): Promise<Measurement[]> {
  const results: Measurement[] = [];
  for (const outage of outages) {
    for (const size of sizes) {
      const variant = `${outage}, ${size} rows`;
      results.push(
        ...await measureSystems(
          run,
          (system) => new Measurement(scenario, system.name, variant, Math.round(size * system.workloadFraction)),
          (result, system) => measureRound(result, system, outage),
        ),
      );
    }
  }
  return results;
}

async function measureRound(result: Measurement, system: System, outage: Outage): Promise<string> {
  const rows = result.rows;
  const bareRows = Math.min(rows, 200_000);
  const bare = bareRows / elapsedSeconds(await writeBare(createWorkload(bareRows), PER_TRANSACTION));
  await using cluster = await startCluster({ system });
  await warmUp(cluster);
  await beginOutage(cluster, outage);
  // Start above all existing IDs, so that the highest ID shows a node's progress.
  const first = 2_000_000_000;
  await cluster.node(0).app.write(createWorkload(rows, { first }), PER_TRANSACTION);
  if (outage === "replica away") await cluster.waitUntilDrained();
  const reader = cluster.node(1).reader;
  const watching = reader.watch(`SELECT max(id) FROM ${TABLE}`, first + rows - 1, POLL_INTERVAL_S, TIMEOUT_S);
  const restartedAt = await cluster.node(0).app.now();
  await endOutage(cluster, outage);
  const stopMeter = await startMeter(cluster);
  const { reached, seen } = await watching;
  if (!reached) throw new Error(`${cluster.node(1).name} did not catch up in time`);
  await waitForChecksum(cluster.node(1), await cluster.node(0).app.rows(CHECKSUM_QUERY));
  await cluster.waitUntilDrained();
  result.costs.push(await stopMeter(rows));
  // The first sample is the highest ID from before the outage, so skip it.
  const [firstSample, lastSample] = [seen.find(([id]) => id >= first), seen.at(-1)];
  if (firstSample === undefined || lastSample === undefined) throw new Error("No replicated row was observed");
  const catchUp = lastSample[1] === firstSample[1]
    ? rate(rows, lastSample[1] - restartedAt)
    : rate(lastSample[0] - firstSample[0], lastSample[1] - firstSample[1]);
  const figures = { bare, catchUp, catchUpRatio: catchUp / bare, start: (firstSample[1] - restartedAt) / NS_PER_MS };
  result.add({ ...figures, all: (lastSample[1] - restartedAt) / NS_PER_MS });
  return `${Math.round(catchUp)} rows/s after ${figures.start.toFixed(0)} ms`;
}

async function beginOutage({ nodes, broker }: Cluster, outage: Outage): Promise<void> {
  if (outage === "broker stopped") await broker.server.stop();
  else await nodes[outage === "replica away" ? 1 : 0]?.stop();
}

async function endOutage({ nodes, broker }: Cluster, outage: Outage): Promise<void> {
  if (outage === "broker stopped") await broker.server.restart();
  else await nodes[outage === "replica away" ? 1 : 0]?.spawn();
}
