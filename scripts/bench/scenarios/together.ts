/** Measures throughput when all nodes write concurrently to different rows. */
import { startCluster } from "../cluster.ts";
import { startMeter } from "../meter.ts";
import { Measurement } from "../results.ts";
import {
  CHECKSUM_QUERY,
  createWorkload,
  elapsedSeconds,
  FIRST_ID,
  measureSystems,
  NS_PER_MS,
  rate,
  type Scenario,
  waitForChecksum,
  warmUp,
  writeBare,
} from "../run.ts";
import type { System } from "../systems.ts";

const ROWS = 100_000;
const QUICK_ROWS = 30_000;
const PER_TRANSACTION = 100;
/** The distance between the ID ranges of two nodes. */
const ID_RANGE_SIZE = 10_000_000;
const POLL_INTERVAL_S = 0.001;
const TIMEOUT_S = 900;

export const TOGETHER: Scenario = {
  name: "together",
  about: "All nodes write different rows concurrently at full speed. Throughput is the total for all nodes.",
  measure: async (run) => {
    const results: Measurement[] = [];
    for (const nodes of run.quick ? [2] : run.large ? [2, 5, 20] : [2, 5]) {
      const rowsPerNode = run.quick ? QUICK_ROWS : ROWS;
      results.push(
        ...await measureSystems(
          run,
          (system) => {
            const rows = Math.round(rowsPerNode * system.workloadFraction) * nodes;
            return new Measurement("together", system.name, `${nodes} nodes`, rows);
          },
          (result, system) => measureRound(result, system, nodes, rowsPerNode),
        ),
      );
    }
    return results;
  },
};

async function measureRound(
  result: Measurement,
  system: System,
  nodes: number,
  bareRows: number,
): Promise<string> {
  const bare = bareRows / elapsedSeconds(await writeBare(createWorkload(bareRows), PER_TRANSACTION));
  await using cluster = await startCluster({ system, nodes });
  await warmUp(cluster);
  const rowsPerNode = result.rows / nodes;
  const stopMeter = await startMeter(cluster);
  // Each writer inserts its mark last, so a node that has every mark has every row.
  const seen = cluster.nodes.map(({ reader }) =>
    reader.watch("SELECT count(*) FROM mark", nodes, POLL_INTERVAL_S, TIMEOUT_S)
  );
  const written = await Promise.all(
    cluster.nodes.map(({ app }, index) => {
      return app.write(
        createWorkload(rowsPerNode, { first: FIRST_ID + index * ID_RANGE_SIZE }),
        PER_TRANSACTION,
        index + 1,
      );
    }),
  );
  const last = Math.max(...(await Promise.all(seen)).map((one) => one.seen.at(-1)?.[1] ?? NaN));
  await cluster.waitUntilDrained();
  const state = await cluster.node(0).app.rows(CHECKSUM_QUERY);
  for (const node of cluster.nodes) await waitForChecksum(node, state);
  result.costs.push(await stopMeter(result.rows));
  const started = Math.min(...written.map((one) => one.started));
  const ended = Math.max(...written.map((one) => one.ended));
  const [replicated, endToEnd] = [rate(result.rows, ended - started), rate(result.rows, last - started)];
  result.add({
    bare,
    replicated,
    replicatedRatio: replicated / bare,
    endToEnd,
    endToEndRatio: endToEnd / bare,
    lag: (last - ended) / NS_PER_MS,
    commitP50: maxMilliseconds(written.map(({ commits }) => commits.p50)),
    commitP99: maxMilliseconds(written.map(({ commits }) => commits.p99)),
    commitMax: maxMilliseconds(written.map(({ commits }) => commits.max)),
    waitP99: maxMilliseconds(written.map(({ waits }) => waits.p99)),
    waitMax: maxMilliseconds(written.map(({ waits }) => waits.max)),
  });
  return `${Math.round(replicated)} rows/s written, ${Math.round(endToEnd)} rows/s end to end`;
}

/** Returns the highest of the nodes' durations, converted to milliseconds. */
function maxMilliseconds(times: readonly number[]): number {
  return Math.max(...times) / NS_PER_MS;
}
