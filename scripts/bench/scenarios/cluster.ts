/** Measures the default deployment of three nodes with embedded brokers: idle, under light load and at full speed. */
import { setTimeout as sleep } from "node:timers/promises";
import { measureBrokerCluster } from "../broker_cluster.ts";
import { type NodeGroup, TABLE } from "../cluster.ts";
import { CLUSTER_VARIANTS } from "../cluster_variants.ts";
import { startDefaultCluster } from "../default_cluster.ts";
import { listProcessTree, measureCoreShare, readMemoryUsage, startCpuMeter } from "../processes.ts";
import { Measurement, quantile } from "../results.ts";
import {
  createWorkload,
  elapsedSeconds,
  measureSystems,
  NS_PER_MS,
  rate,
  type Scenario,
  warmUp,
  writeBare,
  writeReplicated,
} from "../run.ts";
import type { System } from "../systems.ts";
import { measureDelays, startReaders } from "./readers.ts";

const MS_PER_SECOND = 1_000;
const PAUSE_S = 1 / 30;
/** The time allowed for background work to finish after the cluster has formed. */
const SETTLE_MS = 20_000;

/** A node needs about 2 seconds to detect that its application only reads. */
const READER_WARM_UP_ROWS = 100;

const SIZES = { idleMs: 30_000, pacedRows: 1_000, bulkRows: 200_000, singleRows: 40_000 };
const QUICK_SIZES = { idleMs: 10_000, pacedRows: 250, bulkRows: 60_000, singleRows: 12_000 };

type Results = Readonly<Record<keyof typeof CLUSTER_VARIANTS, Measurement>>;

export const DEFAULT_CLUSTER: Scenario = {
  name: "cluster",
  about: "Three nodes joined by invitation, each with its own broker, compared with three brokers without Marmot.",
  async measure(run) {
    const sizes = run.quick ? QUICK_SIZES : SIZES;
    const all = new Map(run.systems.map((system) => [system, createResults(system, sizes)]));
    // All variants share one cluster per round, so a failed round is recorded with the first variant.
    await measureSystems(
      run,
      (system) => all.get(system)!.idle,
      (_, system) => measureRound(all.get(system)!, system, sizes.idleMs),
    );
    return [...all.values()].flatMap((results) => Object.values(results));
  },
};

function createResults({ name }: System, { pacedRows, bulkRows, singleRows }: typeof SIZES): Results {
  const create = (variant: keyof Results, rows: number) =>
    new Measurement("cluster", name, CLUSTER_VARIANTS[variant], rows);
  return {
    idle: create("idle", 0),
    paced: create("paced", pacedRows),
    pacedWithReaders: create("pacedWithReaders", pacedRows),
    bulk: create("bulk", bulkRows),
    single: create("single", singleRows),
  };
}

async function measureRound(results: Results, system: System, idleMs: number): Promise<string> {
  const { rows } = results.paced;
  const bare = await measureBrokerCluster(rows, PAUSE_S * MS_PER_SECOND, idleMs / 2);
  const [deliveryP50, brokerCpuPerRow] = [quantile(bare.delays, 0.5), bare.cpuSeconds * MS_PER_SECOND / rows];
  await using cluster = await startDefaultCluster(system);
  const pids = (await Promise.all(cluster.nodes.map(({ pid }) => listProcessTree(pid)))).flat();
  const idle = await measureIdle(pids, cluster.nodes.length, idleMs);
  results.idle.add({ ...idle, brokerIdleCpu: bare.idleCpu });
  await warmUp(cluster);

  const measurePaced = async (result: Measurement) => {
    const stopMeter = await startCpuMeter(pids);
    const delays = await measureDelays(cluster, rows, PAUSE_S);
    const [visibleP50, cpuPerRow] = [quantile(delays, 0.5), await stopMeter() * MS_PER_SECOND / rows];
    result.add({ visibleP50, visibleP99: quantile(delays, 0.99), cpuPerRow, deliveryP50, brokerCpuPerRow });
    result.add({ deliveryFactor: visibleP50 / deliveryP50, cpuFactor: cpuPerRow / brokerCpuPerRow });
    return visibleP50;
  };
  const quietP50 = await measurePaced(results.paced);
  await using _readers = await startReaders(cluster.node(1));
  await measureDelays(cluster, READER_WARM_UP_ROWS, PAUSE_S);
  const readersP50 = await measurePaced(results.pacedWithReaders);
  // The paced rows have high IDs, so start above them in order to append, as bare SQLite does.
  const [[highestId]] = await cluster.node(0).app.rows(`SELECT max(id) FROM ${TABLE}`) as [[number]];
  await measureThroughput(results.bulk, cluster, highestId + 1, 100, 1);
  await measureThroughput(results.single, cluster, highestId + 1 + results.bulk.rows, 1, 2);
  return `${(idle.idleCpu * 100).toFixed(2)} % of a core, ${idle.resident.toFixed(0)} MB; p50 ` +
    `${quietP50.toFixed(2)} ms, ${readersP50.toFixed(2)} ms with readers, ${deliveryP50.toFixed(2)} ms without Marmot`;
}

/** Returns the average usage of a node together with its broker. */
async function measureIdle(pids: readonly number[], nodes: number, idleMs: number) {
  await sleep(SETTLE_MS);
  const idleCpu = await measureCoreShare(pids, idleMs) / nodes;
  const usages = await Promise.all(pids.map(readMemoryUsage));
  return { idleCpu, resident: usages.reduce((sum, { resident }) => sum + resident, 0) / nodes };
}

async function measureThroughput(
  result: Measurement,
  cluster: NodeGroup,
  first: number,
  rowsPerTransaction: number,
  mark: number,
): Promise<void> {
  const { rows } = result;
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
}
