/** Measures replication delay while a three-broker cluster forms, loses a broker or regains its quorum. */
import { readdir, readFile } from "node:fs/promises";
import { setTimeout as sleep } from "node:timers/promises";
import { type Cluster, startCluster, type TestNode } from "../../../tests/harness/cluster.ts";
import { FIRST_NODE, joined } from "../../../tests/harness/autocluster.ts";
import { freezeProcess, runProgram } from "../../../tests/harness/process.ts";
import { marmotCommand } from "../../../tests/harness/runtime.ts";
import { Application } from "../application.ts";
import { SCHEMA, TABLE } from "../cluster.ts";
import { Measurement } from "../results.ts";
import { arrivals, NS_PER_MS, type Run, type Scenario, work } from "../run.ts";
import { onDeno } from "../systems.ts";

const PAUSE_S = 0.01;
const LOOK_PAUSE_S = 0.001;
/** The timeout for a row to replicate, and for the cluster to form or recover. */
const TIMEOUT_S = 90;
/** How long the writer runs before and after the event. */
const BEFORE_MS = 2_000;
const AFTER_S = 12;
const MOST_ROWS = 100_000;
const POLL_MS = 250;
const COMPLETE = /^marmot-\S+ +\w{8} +runs +\d+ +\d+ +complete$/gm;
const CHANGES = "marmot-changes-1";

const BROKERS = 3;

type Event = () => Promise<unknown>;

const GROWTH = "third node joins and the brokers form a cluster";
/** The faults to inject into the node whose broker leads the change stream. */
const EVENTS: Readonly<Record<string, (victim: TestNode) => Promise<unknown>>> = {
  "no failure": () => Promise.resolve(),
  "stream leader is stopped": (victim) => victim.stop(),
  "stream leader is killed": killAll,
  "stream leader is frozen": freezeAll,
};
const RETURN = "two of three nodes are killed and one restarts";

export const FAILOVER: Scenario = {
  name: "failover",
  about: "Three nodes each run a broker. One writes 100 rows per second while another node fails or joins. " +
    "Time to resume is measured from the event until a later write is visible on a surviving or restarted node.",
  measure: async (run) => {
    // This scenario uses the test harness's cluster, which runs the source on the current runtime.
    const { name } = await onDeno();
    const results = new Map<string, Measurement>();
    for (const variant of [GROWTH, ...Object.keys(EVENTS), RETURN]) {
      results.set(variant, new Measurement("failover", name, variant, 0));
    }
    for (let round = 1; round <= run.rounds; round++) {
      const note: Note = (variant, rows) => noted(run, results.get(variant)!, round, rows);
      try {
        await using cluster = await startCluster({ ...FIRST_NODE, prepare: SCHEMA });
        // Kill the brokers first. A broker that is still shutting down would write to the deleted directory.
        await measureRound(cluster, note).finally(() => Promise.all(cluster.nodes.map(killAll)));
      } catch (error) {
        // Setup failed, for example because the second node could not join. Earlier measurements remain valid.
        await note(GROWTH, () => Promise.reject(error));
      }
    }
    return [...results.values()];
  },
};

type Rows = () => Promise<Waited>;
type Note = (variant: string, rows: Rows) => Promise<void>;

interface Waited {
  /** The milliseconds from the event until the first row written after it was visible. */
  readonly resumed: number;
  /** The longest time from a row's commit until it was visible, in milliseconds. */
  readonly longest: number;
}

async function noted(run: Run, result: Measurement, round: number, rows: Rows): Promise<void> {
  const head = `${result.scenario}, ${result.variant}, round ${round} of ${run.rounds}`;
  try {
    const waited = await rows();
    result.add({ ...waited });
    run.say(`${head}: resumed in ${waited.resumed.toFixed(0)} ms, maximum delay ${waited.longest.toFixed(0)} ms`);
  } catch (error) {
    const message = error instanceof Error ? error.message : String(error);
    result.failures.push(message.split("\n")[0] ?? "");
    run.say(`${head} FAILED: ${message}`);
  }
}

async function measureRound(cluster: Cluster, note: Note): Promise<void> {
  const { a } = cluster;
  const b = await joined(cluster, "b");
  await note(GROWTH, () =>
    waits(a, b, async () => {
      await joined(cluster, "c");
      await a.marmot!.waitFor("Three nodes are a cluster now", { timeoutMs: TIMEOUT_S * 1_000 }).catch((cause) => {
        throw new Error(`The three brokers did not form a cluster within ${TIMEOUT_S} s`, { cause });
      });
    }));
  for (const [variant, happens] of Object.entries(EVENTS)) {
    await note(variant, async () => {
      const victim = await rested(cluster);
      const [writer, reader] = cluster.nodes.filter((node) => node !== victim);
      try {
        return await waits(writer!, reader!, () => happens(victim));
      } finally {
        await thawAll(victim);
        if (victim.marmot === undefined) await victim.start();
      }
    });
  }
  await note(RETURN, async () => {
    await rested(cluster);
    const [first, second] = cluster.nodes.filter((node) => node !== a) as [TestNode, TestNode];
    await Promise.all([first, second].map(killAll));
    return await waits(a, first, () => first.start());
  });
}

/** Waits until all three brokers are current and leadership is balanced. Returns the change stream's leader. */
async function rested(cluster: Cluster): Promise<TestNode> {
  const nodes = async (...flags: string[]) =>
    (await runProgram([...marmotCommand(), "nodes", cluster.b.path, ...flags])).stdout;
  for (const end = performance.now() + TIMEOUT_S * 1_000; performance.now() < end; await sleep(POLL_MS)) {
    if ((await nodes()).match(COMPLETE)?.length !== BROKERS) continue;
    const text = await nodes("--json");
    // The command prints nothing during a leader election.
    const listed: { name: string; broker?: { leads: string[] } }[] = text === "" ? [] : JSON.parse(text);
    const counts = listed.map(({ broker }) => broker?.leads.length ?? 0);
    const found = listed.find(({ broker }) => broker?.leads.includes(CHANGES));
    // Unbalanced leadership would be rebalanced during the measurement.
    if (found === undefined || Math.max(...counts) - Math.min(...counts) > 1) continue;
    return cluster.nodes.find(({ path }) => found.name.endsWith(path.slice(path.lastIndexOf("/") - 1)))!;
  }
  throw new Error(`The three brokers did not catch up within ${TIMEOUT_S} s`);
}

/** Measures replication delay from `writer` to `reader` before, during and after an event. */
async function waits(writer: TestNode, reader: TestNode, happens: Event): Promise<Waited> {
  await using writing = await Application.start(writer.path);
  await using looking = await Application.start(reader.path);
  const [highest] = await writing.rows(`SELECT coalesce(max(id), 0) FROM ${TABLE}`);
  const first = Number(highest?.[0]) + 1;
  const end = first + MOST_ROWS;
  const watching = looking.watch(`SELECT max(id) FROM ${TABLE}`, end, LOOK_PAUSE_S, 2 * TIMEOUT_S);
  // An application handles one request at a time, so reading the clock needs a separate process.
  await using clock = await Application.start(writer.path);
  let isOver = false;
  const rows = (async () => {
    const ends: number[] = [];
    while (!isOver) {
      ends.push(...(await writing.paced(work(100, { first: first + ends.length }), PAUSE_S, TIMEOUT_S)).ends);
    }
    return ends;
  })();
  // If the event fails, both promises reject when their applications exit. Report the event's error instead.
  for (const running of [watching, rows]) running.catch(() => {});
  await sleep(BEFORE_MS);
  const at = await clock.now();
  await happens();
  await sleep(AFTER_S * 1_000);
  isOver = true;
  const ends = await rows;
  await writing.write(work(1, { first: end }), 1);
  const { seen, reached } = await watching;
  if (!reached) throw new Error(`Timed out replicating rows from ${writer.name} to ${reader.name}`);
  const delays = arrivals(first, ends, seen);
  const next = ends.findIndex((committed) => committed >= at);
  return {
    resumed: (ends[next]! + delays[next]! - at) / NS_PER_MS,
    longest: Math.max(...delays) / NS_PER_MS,
  };
}

/** Simulates power loss by killing Marmot and its broker. If only Marmot died, the broker would stop gracefully. */
async function killAll(node: TestNode): Promise<void> {
  for (const pid of (await processesOf(node)).reverse()) process.kill(pid, "SIGKILL");
  await node.kill();
}

/** Simulates a hung machine by suspending Marmot and its broker. */
async function freezeAll(node: TestNode): Promise<void> {
  for (const pid of await processesOf(node)) freezeProcess(pid);
}

async function thawAll(node: TestNode): Promise<void> {
  for (const pid of await processesOf(node)) process.kill(pid, "SIGCONT");
}

async function processesOf({ marmot }: TestNode): Promise<number[]> {
  return marmot === undefined ? [] : await withChildren(marmot.pid);
}

async function withChildren(pid: number): Promise<number[]> {
  const threads = await readdir(`/proc/${pid}/task`);
  const lists = await Promise.all(threads.map((thread) => readFile(`/proc/${pid}/task/${thread}/children`, "utf8")));
  const children = lists.join(" ").split(" ").filter((text) => text !== "").map(Number);
  return [pid, ...(await Promise.all(children.map(withChildren))).flat()];
}
