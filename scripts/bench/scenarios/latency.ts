/** Measures the time from a commit on one node until an application on another node can read the row. */
import { measurePublishLatency } from "../broker.ts";
import { startCluster, TABLE } from "../cluster.ts";
import { startMeter } from "../meter.ts";
import { Measurement, quantile } from "../results.ts";
import { computeDelays, createWorkload, measureSystems, NS_PER_MS, type Scenario, warmUp } from "../run.ts";
import type { System } from "../systems.ts";

const ROWS = 1_000;
const QUICK_ROWS = 200;
/** The average pause between writes. Pauses are random so that writes do not synchronize with any timer. */
const PAUSE_S = 0.01;
/** The reader's polling interval. Together with the query time, it can only add to the measured latency. */
const POLL_INTERVAL_S = 0.0001;
const SYNCS = 200;
const MS_PER_SECOND = 1_000;
const TIMEOUT_S = 600;

export const LATENCY: Scenario = {
  name: "latency",
  about: "Single-row transactions at random intervals, 100 per second, on otherwise idle nodes.",
  measure: (run) => {
    const rows = run.quick ? QUICK_ROWS : ROWS;
    return measureSystems(
      run,
      (system) => new Measurement("latency", system.name, "100 rows a second", rows),
      measureRound,
    );
  },
};

async function measureRound(result: Measurement, system: System): Promise<string> {
  await using cluster = await startCluster({ system });
  await warmUp(cluster);
  // The broker syncs every message, so fsync time and publish round-trip time are lower bounds for the latency.
  const disk = await cluster.node(0).app.measureFsync(`${cluster.node(0).database.path}.sync`, SYNCS);
  const publishTimes = await measurePublishLatency(cluster.broker.server.url, SYNCS, PAUSE_S * MS_PER_SECOND);
  // Each ID is the highest so far, so one max(id) query shows which rows have been replicated.
  const first = 2_000_000_000;
  const workload = createWorkload(result.rows, { first });
  const stopMeter = await startMeter(cluster);
  const last = first + result.rows - 1;
  const watching = cluster.node(1).reader.watch(`SELECT max(id) FROM ${TABLE}`, last, POLL_INTERVAL_S, TIMEOUT_S);
  const { ends } = await cluster.node(0).app.writeThrottled(workload, PAUSE_S, TIMEOUT_S);
  const { seen } = await watching;
  await cluster.waitUntilDrained();
  result.costs.push(await stopMeter(result.rows));
  const delays = computeDelays(first, ends, seen).map((ns) => ns / NS_PER_MS);
  result.add({
    syncP50: disk.p50 / NS_PER_MS,
    syncP99: disk.p99 / NS_PER_MS,
    answerP50: quantile(publishTimes, 0.5),
    answerP99: quantile(publishTimes, 0.99),
    visibleP50: quantile(delays, 0.5),
    visibleP99: quantile(delays, 0.99),
    visibleMax: Math.max(...delays),
  });
  return `p50 ${quantile(delays, 0.5).toFixed(2)} ms, p99 ${quantile(delays, 0.99).toFixed(2)} ms; ` +
    `fsync p50 ${(disk.p50 / NS_PER_MS).toFixed(2)} ms, broker round trip ${quantile(publishTimes, 0.5).toFixed(2)} ms`;
}
