/** Measures the default deployment of three nodes with embedded brokers: idle and at full speed. */
import { setTimeout as sleep } from "node:timers/promises";
import { type NodeGroup, TABLE } from "../cluster.ts";
import { CLUSTER_VARIANTS } from "../cluster_variants.ts";
import { startDefaultCluster } from "../default_cluster.ts";
import { listProcessTree, measureCoreShare, readMemoryUsage } from "../processes.ts";
import { Measurement } from "../results.ts";
import {
  createWorkload,
  elapsedSeconds,
  measureRound,
  NS_PER_MS,
  rate,
  type Run,
  type Scenario,
  warmUp,
  writeBare,
  writeReplicated,
} from "../run.ts";
import type { System } from "../systems.ts";
import { measureDelays, startReaders } from "./readers.ts";

const PAUSE_S = 1 / 30;
/** The time allowed for background work to finish after the cluster has formed. */
const SETTLE_MS = 20_000;

/** A node needs about 2 seconds to detect that its application only reads. */
const READER_WARM_UP_ROWS = 100;

const SIZES = { idleMs: 10_000, bulkRows: 200_000, singleRows: 40_000 };
const QUICK_SIZES = { idleMs: 5_000, bulkRows: 60_000, singleRows: 12_000 };

export const DEFAULT_CLUSTER: Scenario = {
  name: "cluster",
  about: "Three sidecars joined by invitation, each with its own broker: idle, and with one writer at full speed.",
  async measure(run) {
    const results: Measurement[] = [];
    for (const system of run.systems) results.push(...await measureCluster(run, system));
    return results;
  },
};

async function measureCluster(run: Run, system: System): Promise<Measurement[]> {
  const { idleMs, bulkRows, singleRows } = run.quick ? QUICK_SIZES : SIZES;
  const idle = new Measurement("cluster", system.name, CLUSTER_VARIANTS.idle, 0);
  const bulk = new Measurement("cluster", system.name, CLUSTER_VARIANTS.bulk, bulkRows);
  const single = new Measurement("cluster", system.name, CLUSTER_VARIANTS.single, singleRows);
  await using cluster = await startDefaultCluster(system);
  await sleep(SETTLE_MS);
  for (let round = 1; round <= run.rounds; round++) {
    await measureRound(run, round, idle, () => measureIdle(idle, cluster, idleMs));
  }
  await warmUp(cluster);
  await using _readers = await startReaders(cluster.node(1));
  await measureDelays(cluster, READER_WARM_UP_ROWS, PAUSE_S);
  let mark = 0;
  for (let round = 1; round <= run.rounds; round++) {
    await measureRound(run, round, bulk, () => measureThroughput(bulk, cluster, 100, ++mark));
    await measureRound(run, round, single, () => measureThroughput(single, cluster, 1, ++mark));
  }
  return [idle, bulk, single];
}

/** Measures the average usage of a node together with its broker. */
async function measureIdle(result: Measurement, { nodes }: NodeGroup, idleMs: number): Promise<string> {
  const pids = (await Promise.all(nodes.map(({ pid }) => listProcessTree(pid)))).flat();
  const idleCpu = await measureCoreShare(pids, idleMs) / nodes.length;
  const usages = await Promise.all(pids.map(readMemoryUsage));
  const resident = usages.reduce((sum, { resident }) => sum + resident, 0) / nodes.length;
  result.add({ idleCpu, resident });
  return `${(idleCpu * 100).toFixed(2)} % of a core, ${resident.toFixed(0)} MB`;
}

async function measureThroughput(
  result: Measurement,
  cluster: NodeGroup,
  rowsPerTransaction: number,
  mark: number,
): Promise<string> {
  const { rows } = result;
  // Start above the existing rows in order to append, as bare SQLite does.
  const [[first]] = await cluster.node(0).app.rows(`SELECT max(id) + 1 FROM ${TABLE}`) as [[number]];
  const bare = rows / elapsedSeconds(await writeBare(createWorkload(rows), rowsPerTransaction));
  const { written, visible } = await writeReplicated(
    cluster,
    createWorkload(rows, { first }),
    rowsPerTransaction,
    mark,
  );
  await cluster.waitUntilDrained();
  const last = Math.max(...visible);
  const [replicated, endToEnd] = [rows / elapsedSeconds(written), rate(rows, last - written.started)];
  const lag = (last - written.ended) / NS_PER_MS;
  result.add({ bare, replicated, replicatedRatio: replicated / bare, endToEnd, endToEndRatio: endToEnd / bare, lag });
  return `${endToEnd.toFixed(0)} rows/s`;
}
