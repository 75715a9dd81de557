/** Measures how overlapping read transactions on the receiver affect latency, catch-up and local writers. */
import { Application } from "../application.ts";
import { type Cluster, type Node, type NodeGroup, startCluster, TABLE } from "../cluster.ts";
import { Measurement, quantile } from "../results.ts";
import { computeDelays, createWorkload, measureSystems, NS_PER_MS, rate, type Scenario, warmUp } from "../run.ts";
import type { System } from "../systems.ts";

const READERS = 3;
const ROWS = 2_000;
const QUICK_ROWS = 1_000;
const PAUSE_S = 0.01;
const POLL_INTERVAL_S = 0.0005;
const BACKLOG_ROWS = 500_000;
const BACKLOG_ROWS_PER_TRANSACTION = 100;
/** The local writer averages five transactions per second. Each works for 5 ms between its read and its write. */
const LOCAL_PAUSE_S = 0.2;
const LOCAL_WORK_S = 0.005;
/** Local IDs are lower than replicated ones, so that max(id) shows only the progress of replication. */
const LOCAL_FIRST_ID = 1_000_000;
const FIRST_REPLICATED_ID = 1_000_000_000;
const TIMEOUT_S = 600;

interface Variant {
  readonly name: string;
  /** The statement with which the receiver's own writer starts a transaction. Undefined if it does not write. */
  readonly begin?: "BEGIN" | "BEGIN IMMEDIATE";
  readonly flags?: readonly string[];
}

const NO_DELAY = ["--max-apply-delay", "0ms"];
const VARIANTS: readonly Variant[] = [
  { name: "Readers only" },
  { name: "Deferred writes", begin: "BEGIN" },
  { name: "Deferred writes, delay 0ms", begin: "BEGIN", flags: NO_DELAY },
  { name: "Immediate writes", begin: "BEGIN IMMEDIATE" },
  { name: "Immediate writes, delay 0ms", begin: "BEGIN IMMEDIATE", flags: NO_DELAY },
];

export const OVERLAPPING_READERS: Scenario = {
  name: "readers",
  about: "Three connections on the receiver run overlapping read transactions of 11 to 19 ms.",
  async measure(run) {
    const results: Measurement[] = [];
    for (const variant of VARIANTS) {
      const createResult = ({ name }: System) =>
        new Measurement("readers", name, variant.name, run.quick ? QUICK_ROWS : ROWS);
      results.push(...await measureSystems(run, createResult, (...args) => measureRound(...args, variant)));
    }
    return results;
  },
};

async function measureRound(result: Measurement, system: System, { begin, flags = [] }: Variant): Promise<string> {
  await using cluster = await startCluster({ system, flags });
  await warmUp(cluster);
  const receiver = cluster.node(1);
  const { rows } = result;
  const quietP50 = quantile(await measureDelays(cluster, rows / 4), 0.5);
  const quietCatchUp = begin === undefined ? await measureCatchUp(cluster) : undefined;

  await using _readers = await startReaders(receiver);
  const workload = createWorkload(rows, { first: LOCAL_FIRST_ID });
  const [delays, local] = await Promise.all([
    measureDelays(cluster, rows),
    begin && receiver.app.runReadThenWrite(workload, LOCAL_PAUSE_S, rows * PAUSE_S, begin, LOCAL_WORK_S),
  ]);
  const visibleP50 = quantile(delays, 0.5);
  result.add({
    visibleP50,
    visibleP99: quantile(delays, 0.99),
    latencyFactor: visibleP50 / quietP50,
    ...local && { busy: local.busy / local.done },
    ...quietCatchUp && { catchUpShare: await measureCatchUp(cluster) / quietCatchUp },
  });
  return `p50 ${visibleP50.toFixed(2)} ms, ${quietP50.toFixed(2)} ms without readers`;
}

/** Starts the overlapping read transactions on a node. */
export async function startReaders({ database }: Node): Promise<AsyncDisposable> {
  const readers = await Promise.all(Array.from({ length: READERS }, () => Application.start(database.path)));
  await Promise.all(readers.map((reader, seed) => reader.startReading(TABLE, seed)));
  return {
    [Symbol.asyncDispose]: async () => void await Promise.all(readers.map((app) => app[Symbol.asyncDispose]())),
  };
}

async function nextId(cluster: NodeGroup): Promise<number> {
  const [row] = await cluster.node(0).app.rows(`SELECT max(id) + 1 FROM ${TABLE}`);
  return Math.max(FIRST_REPLICATED_ID, Number(row![0]));
}

/** Returns each row's delay from its commit on the first node until it is visible on the second, in milliseconds. */
export async function measureDelays(cluster: NodeGroup, rows: number, pauseS = PAUSE_S): Promise<number[]> {
  const first = await nextId(cluster);
  const [{ seen }, { ends }] = await Promise.all([
    cluster.node(1).reader.watch(`SELECT max(id) FROM ${TABLE}`, first + rows - 1, POLL_INTERVAL_S, TIMEOUT_S),
    cluster.node(0).app.writeThrottled(createWorkload(rows, { first }), pauseS, TIMEOUT_S),
  ]);
  return computeDelays(first, ends, seen).map((ns) => ns / NS_PER_MS);
}

/** Returns the rows per second from the restart of the receiver until it has applied a backlog. */
async function measureCatchUp(cluster: Cluster): Promise<number> {
  const [{ app }, receiver, first] = [cluster.node(0), cluster.node(1), await nextId(cluster)];
  await receiver.stop();
  await app.write(createWorkload(BACKLOG_ROWS, { first }), BACKLOG_ROWS_PER_TRANSACTION);
  await cluster.waitUntilDrained();
  const restartedAt = await app.now();
  await receiver.spawn();
  const last = first + BACKLOG_ROWS - 1;
  const { reached, seen } = await receiver.reader.watch(`SELECT max(id) FROM ${TABLE}`, last, PAUSE_S, TIMEOUT_S);
  if (!reached) throw new Error(`${receiver.name} did not catch up in time`);
  return rate(BACKLOG_ROWS, seen.at(-1)![1] - restartedAt);
}
