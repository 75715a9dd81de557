/** Measures the throughput and memory usage of clearing a backlog after a node's outage. */
import { startCluster, TABLE } from "../cluster.ts";
import { startMeter } from "../meter.ts";
import { Measurement } from "../results.ts";
import {
  CHECKSUM_QUERY,
  createWorkload,
  elapsedSeconds,
  measureSystems,
  NS_PER_MS,
  rate,
  type Scenario,
  waitForChecksum,
  warmUp,
  writeBare,
} from "../run.ts";
import type { System } from "../systems.ts";

const PER_TRANSACTION = 100;
const POLL_INTERVAL_S = 0.001;
const TIMEOUT_S = 3_600;
const ROWS = 1_000_000;
const QUICK_ROWS = 100_000;

export const CATCH_UP: Scenario = {
  name: "catch-up",
  about: "A node restarts and applies the changes that were written while it was offline.",
  measure(run) {
    const rows = run.quick ? QUICK_ROWS : ROWS;
    // The variant is part of a key in docs/benchmarks/recorded.json.
    const createResult = ({ name, workloadFraction }: System) =>
      new Measurement("catch-up", name, `replica away, ${rows} rows`, Math.round(rows * workloadFraction));
    return measureSystems(run, createResult, measureRound);
  },
};

async function measureRound(result: Measurement, system: System): Promise<string> {
  const rows = result.rows;
  const bareRows = Math.min(rows, 200_000);
  const bare = bareRows / elapsedSeconds(await writeBare(createWorkload(bareRows), PER_TRANSACTION));
  await using cluster = await startCluster({ system });
  await warmUp(cluster);
  await cluster.node(1).stop();
  // Start above all existing IDs, so that the highest ID shows a node's progress.
  const first = 2_000_000_000;
  await cluster.node(0).app.write(createWorkload(rows, { first }), PER_TRANSACTION);
  await cluster.waitUntilDrained();
  const reader = cluster.node(1).reader;
  const watching = reader.watch(`SELECT max(id) FROM ${TABLE}`, first + rows - 1, POLL_INTERVAL_S, TIMEOUT_S);
  const restartedAt = await cluster.node(0).app.now();
  await cluster.node(1).spawn();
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
