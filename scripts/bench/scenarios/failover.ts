/** Measures replication delay while a three-broker cluster forms, loses a broker or regains its quorum. */
import { setTimeout as sleep } from "node:timers/promises";
import { type Cluster, startCluster, type TestNode } from "../../../tests/harness/cluster.ts";
import { joinNode, SEED_NODE_OPTIONS } from "../../../tests/harness/autocluster.ts";
import { freezeProcess, runProgram } from "../../../tests/harness/process.ts";
import { marmotCommand } from "../../../tests/harness/runtime.ts";
import { Application } from "../application.ts";
import { SCHEMA, TABLE } from "../cluster.ts";
import { listProcessTree } from "../processes.ts";
import { Measurement } from "../results.ts";
import { computeDelays, createWorkload, NS_PER_MS, type Run, type Scenario } from "../run.ts";
import { createDenoSystem } from "../systems.ts";

const PAUSE_S = 0.01;
const POLL_INTERVAL_S = 0.001;
/** The timeout for a row to replicate, and for the cluster to form or recover. */
const TIMEOUT_S = 90;
/** How long the writer runs before and after the event. */
const BEFORE_MS = 2_000;
const AFTER_S = 12;
const MAX_ROWS = 100_000;
const STATUS_POLL_INTERVAL_MS = 250;
const COMPLETE = /^marmot-\S+ +\w{8} +running +\d+ +\d+ +complete$/gm;
const CHANGE_STREAM = "marmot-changes-1";

const BROKERS = 3;

type Event = () => Promise<unknown>;

const JOIN_VARIANT = "third node joins and the brokers form a cluster";
/** The faults to inject into the node whose broker leads the change stream. */
const EVENTS: Readonly<Record<string, (victim: TestNode) => Promise<unknown>>> = {
  "no failure": () => Promise.resolve(),
  "stream leader is stopped": (victim) => victim.stop(),
  "stream leader is killed": killAll,
  "stream leader is frozen": freezeAll,
};
const RESTART_VARIANT = "two of three nodes are killed and one restarts";

export const FAILOVER: Scenario = {
  name: "failover",
  about: "Three nodes each run a broker. One writes 100 rows per second while another node fails or joins. " +
    "Time to resume is measured from the event until a later write is visible on a surviving or restarted node.",
  measure: async (run) => {
    // This scenario uses the test harness's cluster, which runs the source on the current runtime.
    const { name } = await createDenoSystem();
    const results = new Map<string, Measurement>();
    for (const variant of [JOIN_VARIANT, ...Object.keys(EVENTS), RESTART_VARIANT]) {
      results.set(variant, new Measurement("failover", name, variant, 0));
    }
    for (let round = 1; round <= run.rounds; round++) {
      const record: RecordVariant = (variant, rows) => recordRound(run, results.get(variant)!, round, rows);
      try {
        await using cluster = await startCluster({ ...SEED_NODE_OPTIONS, prepare: SCHEMA });
        // Kill the brokers first. A broker that is still shutting down would write to the deleted directory.
        await measureRound(cluster, record).finally(() => Promise.all(cluster.nodes.map(killAll)));
      } catch (error) {
        // Setup failed, for example because the second node could not join. Earlier measurements remain valid.
        await record(JOIN_VARIANT, () => Promise.reject(error));
      }
    }
    return [...results.values()];
  },
};

type MeasureDelays = () => Promise<Delays>;
type RecordVariant = (variant: string, rows: MeasureDelays) => Promise<void>;

interface Delays {
  /** The milliseconds from the event until the first row written after it was visible. */
  readonly resumed: number;
  /** The longest time from a row's commit until it was visible, in milliseconds. */
  readonly longest: number;
}

async function recordRound(run: Run, result: Measurement, round: number, rows: MeasureDelays): Promise<void> {
  const prefix = `${result.scenario}, ${result.variant}, round ${round} of ${run.rounds}`;
  try {
    const delays = await rows();
    result.add({ ...delays });
    run.log(`${prefix}: resumed in ${delays.resumed.toFixed(0)} ms, maximum delay ${delays.longest.toFixed(0)} ms`);
  } catch (error) {
    const message = error instanceof Error ? error.message : String(error);
    result.failures.push(message.split("\n")[0] ?? "");
    run.log(`${prefix} FAILED: ${message}`);
  }
}

async function measureRound(cluster: Cluster, record: RecordVariant): Promise<void> {
  const { a } = cluster;
  const b = await joinNode(cluster, "b");
  await record(JOIN_VARIANT, () =>
    measureDelays(a, b, async () => {
      await joinNode(cluster, "c");
      await a.marmot!.waitFor("cluster formed", { timeoutMs: TIMEOUT_S * 1_000 }).catch((cause) => {
        throw new Error(`The three brokers did not form a cluster within ${TIMEOUT_S} s`, { cause });
      });
    }));
  for (const [variant, triggerEvent] of Object.entries(EVENTS)) {
    await record(variant, async () => {
      const victim = await waitForStableLeader(cluster);
      const [writer, reader] = cluster.nodes.filter((node) => node !== victim);
      try {
        return await measureDelays(writer!, reader!, () => triggerEvent(victim));
      } finally {
        await thawAll(victim);
        if (victim.marmot === undefined) await victim.start();
      }
    });
  }
  await record(RESTART_VARIANT, async () => {
    await waitForStableLeader(cluster);
    const [first, second] = cluster.nodes.filter((node) => node !== a) as [TestNode, TestNode];
    await Promise.all([first, second].map(killAll));
    return await measureDelays(a, first, () => first.start());
  });
}

/** Waits until all three brokers are current and leadership is balanced. Returns the change stream's leader. */
async function waitForStableLeader(cluster: Cluster): Promise<TestNode> {
  const nodes = async (...flags: string[]) =>
    (await runProgram([...marmotCommand(), "nodes", cluster.b.path, ...flags])).stdout;
  for (
    const end = performance.now() + TIMEOUT_S * 1_000;
    performance.now() < end;
    await sleep(STATUS_POLL_INTERVAL_MS)
  ) {
    if ((await nodes()).match(COMPLETE)?.length !== BROKERS) continue;
    const text = await nodes("--json");
    // The command prints nothing during a leader election.
    const listed: { name: string; broker?: { leads: string[] } }[] = text === "" ? [] : JSON.parse(text);
    const counts = listed.map(({ broker }) => broker?.leads.length ?? 0);
    const found = listed.find(({ broker }) => broker?.leads.includes(CHANGE_STREAM));
    // Unbalanced leadership would be rebalanced during the measurement.
    if (found === undefined || Math.max(...counts) - Math.min(...counts) > 1) continue;
    return cluster.nodes.find(({ path }) => found.name.endsWith(path.slice(path.lastIndexOf("/") - 1)))!;
  }
  throw new Error(`The three brokers did not catch up within ${TIMEOUT_S} s`);
}

/** Measures replication delay from `writer` to `reader` before, during and after an event. */
async function measureDelays(writer: TestNode, reader: TestNode, triggerEvent: Event): Promise<Delays> {
  await using writerApp = await Application.start(writer.path);
  await using readerApp = await Application.start(reader.path);
  const [highest] = await writerApp.rows(`SELECT coalesce(max(id), 0) FROM ${TABLE}`);
  const first = Number(highest?.[0]) + 1;
  const end = first + MAX_ROWS;
  const watching = readerApp.watch(`SELECT max(id) FROM ${TABLE}`, end, POLL_INTERVAL_S, 2 * TIMEOUT_S);
  // An application handles one request at a time, so reading the clock needs a separate process.
  await using clock = await Application.start(writer.path);
  let isStopped = false;
  const rows = (async () => {
    const ends: number[] = [];
    while (!isStopped) {
      ends.push(
        ...(await writerApp.writeThrottled(createWorkload(100, { first: first + ends.length }), PAUSE_S, TIMEOUT_S))
          .ends,
      );
    }
    return ends;
  })();
  // If the event fails, both promises reject when their applications exit. Report the event's error instead.
  for (const running of [watching, rows]) running.catch(() => {});
  await sleep(BEFORE_MS);
  const at = await clock.now();
  await triggerEvent();
  await sleep(AFTER_S * 1_000);
  isStopped = true;
  const ends = await rows;
  await writerApp.write(createWorkload(1, { first: end }), 1);
  const { seen, reached } = await watching;
  if (!reached) throw new Error(`Timed out replicating rows from ${writer.name} to ${reader.name}`);
  const delays = computeDelays(first, ends, seen);
  const next = ends.findIndex((committed) => committed >= at);
  return {
    resumed: (ends[next]! + delays[next]! - at) / NS_PER_MS,
    longest: Math.max(...delays) / NS_PER_MS,
  };
}

/** Simulates power loss by killing Marmot and its broker. If only Marmot died, the broker would stop gracefully. */
async function killAll(node: TestNode): Promise<void> {
  for (const pid of (await listNodeProcesses(node)).reverse()) process.kill(pid, "SIGKILL");
  await node.kill();
}

/** Simulates a hung machine by suspending Marmot and its broker. */
async function freezeAll(node: TestNode): Promise<void> {
  for (const pid of await listNodeProcesses(node)) freezeProcess(pid);
}

async function thawAll(node: TestNode): Promise<void> {
  for (const pid of await listNodeProcesses(node)) process.kill(pid, "SIGCONT");
}

async function listNodeProcesses({ marmot }: TestNode): Promise<number[]> {
  return marmot === undefined ? [] : await listProcessTree(marmot.pid);
}
