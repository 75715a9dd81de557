/** Measures whether lag and memory stay bounded while two nodes both write at full speed. */
import { startCluster } from "../cluster.ts";
import { startMeter } from "../meter.ts";
import { Measurement } from "../results.ts";
import {
  createWorkload,
  elapsedSeconds,
  FIRST_ID,
  measureSystems,
  NS_PER_MS,
  rate,
  type Scenario,
  waitForConvergence,
  warmUp,
  writeBare,
} from "../run.ts";
import type { System } from "../systems.ts";

const DURATIONS_S = [3, 15, 60];
const QUICK_DURATIONS_S = [3, 15];
const PER_TRANSACTION = 100;
/** The number of distinct rows, which each application writes repeatedly with new IDs. */
const ROWS_PER_PASS = 50_000;
/** The distance between the ID ranges of the two nodes. */
const ID_RANGE_SIZE = 1_000_000_000;
const POLL_INTERVAL_S = 0.005;
const TIMEOUT_S = 900;

export const SUSTAINED: Scenario = {
  name: "sustained",
  about: "Two nodes insert different rows at full speed for a fixed time. Throughput is the total for both.",
  async measure(run) {
    const results: Measurement[] = [];
    for (const seconds of run.quick ? QUICK_DURATIONS_S : DURATIONS_S) {
      const createResult = ({ name }: System) => new Measurement("sustained", name, `${seconds} s`, 0);
      results.push(...await measureSystems(run, createResult, (...args) => measureRound(...args, seconds)));
    }
    return results;
  },
};

async function measureRound(result: Measurement, system: System, seconds: number): Promise<string> {
  const bare = ROWS_PER_PASS / elapsedSeconds(await writeBare(createWorkload(ROWS_PER_PASS), PER_TRANSACTION));
  await using cluster = await startCluster({ system });
  await warmUp(cluster);
  const { nodes } = cluster;
  const stopMeter = await startMeter(cluster);
  // Each writer inserts its mark last, so a node that has every mark has every row.
  const [written, watched] = await Promise.all([
    Promise.all(nodes.map(({ app }, index) => {
      const workload = createWorkload(ROWS_PER_PASS, { first: FIRST_ID + index * ID_RANGE_SIZE });
      return app.writeFor(workload, PER_TRANSACTION, seconds, index + 1);
    })),
    Promise.all(
      nodes.map(({ reader }) => reader.watch("SELECT count(*) FROM mark", nodes.length, POLL_INTERVAL_S, TIMEOUT_S)),
    ),
  ]);
  if (!watched.every(({ reached }) => reached)) throw new Error("Timed out replicating the rows");
  await cluster.waitUntilDrained();
  const rows = written.reduce((sum, { rows }) => sum + rows, 0);
  result.costs.push(await stopMeter(rows));
  await waitForConvergence(cluster.node(0), cluster.node(1));
  const started = Math.min(...written.map(({ started }) => started));
  const ended = Math.max(...written.map(({ ended }) => ended));
  const last = Math.max(...watched.map(({ seen }) => seen.at(-1)![1]));
  const [replicated, endToEnd] = [rate(rows, ended - started), rate(rows, last - started)];
  const lag = (last - ended) / NS_PER_MS;
  result.add({
    bare,
    replicated,
    replicatedRatio: replicated / bare,
    endToEnd,
    endToEndRatio: endToEnd / bare,
    lag,
    waitP99: Math.max(...written.map(({ waits }) => waits.p99)) / NS_PER_MS,
    waitMax: Math.max(...written.map(({ waits }) => waits.max)) / NS_PER_MS,
  });
  return `${Math.round(replicated)} rows/s written, lag ${Math.round(lag)} ms`;
}
