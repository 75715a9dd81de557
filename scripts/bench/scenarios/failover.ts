/** How long rows wait when a cluster of three brokers loses one, gets one back, or comes into being. */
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
/** rows that take longer are given up, and so is a cluster that does not form or is not whole again */
const TIMEOUT_S = 90;
/** rows come for so long before something happens, and afterwards */
const BEFORE_MS = 2_000;
const AFTER_S = 12;
const MOST_ROWS = 100_000;
const POLL_MS = 250;
const COMPLETE = /^marmot-\S+ +\w{8} +runs +\d+ +\d+ +complete$/gm;
const CHANGES = "marmot-changes-1";

const BROKERS = 3;

type Event = () => Promise<unknown>;

const GROWTH = "the third node joins, and three brokers become a cluster";
/** to the node whose broker orders the changes */
const EVENTS: Readonly<Record<string, (victim: TestNode) => Promise<unknown>>> = {
  "nothing happens": () => Promise.resolve(),
  "the node whose broker orders the changes is stopped": (victim) => victim.stop(),
  "… is killed": killAll,
  "… stands still": freezeAll,
};
const RETURN = "two of three were killed, and one comes back";

export const FAILOVER: Scenario = {
  name: "failover",
  about: "Three nodes with a broker each, one of which writes 100 rows a second while something happens to another. " +
    "“First row” is from that moment until a row written after it is on the third node, or on the one that comes.",
  measure: async (run) => {
    // the tests' own cluster, which runs the sources on this runtime
    const { name } = await onDeno();
    const results = new Map<string, Measurement>();
    for (const variant of [GROWTH, ...Object.keys(EVENTS), RETURN]) {
      results.set(variant, new Measurement("failover", name, variant, 0));
    }
    for (let round = 1; round <= run.rounds; round++) {
      const note: Note = (variant, rows) => noted(run, results.get(variant)!, round, rows);
      try {
        await using cluster = await startCluster({ ...FIRST_NODE, prepare: SCHEMA });
        // a broker that is still ending would write into a folder that is removed
        await measureRound(cluster, note).finally(() => Promise.all(cluster.nodes.map(killAll)));
      } catch (error) {
        // no second node, say: what was measured before counts
        await note(GROWTH, () => Promise.reject(error));
      }
    }
    return [...results.values()];
  },
};

type Rows = () => Promise<Waited>;
type Note = (variant: string, rows: Rows) => Promise<void>;

interface Waited {
  /** ms from the event until a row written after it was there */
  readonly resumed: number;
  /** ms from the commit of the row that waited longest until it was there */
  readonly longest: number;
}

async function noted(run: Run, result: Measurement, round: number, rows: Rows): Promise<void> {
  const head = `${result.scenario}, ${result.variant}, round ${round} of ${run.rounds}`;
  try {
    const waited = await rows();
    result.add({ ...waited });
    run.say(`${head}: first row ${waited.resumed.toFixed(0)} ms, longest wait ${waited.longest.toFixed(0)} ms`);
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
        throw new Error(`three brokers are no cluster within ${TIMEOUT_S} s`, { cause });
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

/** Waits until three brokers have everything and lead equally much. @returns the node that orders the changes */
async function rested(cluster: Cluster): Promise<TestNode> {
  const nodes = async (...flags: string[]) =>
    (await runProgram([...marmotCommand(), "nodes", cluster.b.path, ...flags])).stdout;
  for (const end = performance.now() + TIMEOUT_S * 1_000; performance.now() < end; await sleep(POLL_MS)) {
    if ((await nodes()).match(COMPLETE)?.length !== BROKERS) continue;
    const text = await nodes("--json");
    // it says nothing while a leader is elected
    const listed: { name: string; broker?: { leads: string[] } }[] = text === "" ? [] : JSON.parse(text);
    const counts = listed.map(({ broker }) => broker?.leads.length ?? 0);
    const found = listed.find(({ broker }) => broker?.leads.includes(CHANGES));
    // else leaders would move while it is measured
    if (found === undefined || Math.max(...counts) - Math.min(...counts) > 1) continue;
    return cluster.nodes.find(({ path }) => found.name.endsWith(path.slice(path.lastIndexOf("/") - 1)))!;
  }
  throw new Error(`three brokers do not have everything within ${TIMEOUT_S} s`);
}

/** Writes on one node, and looks on another, before, while and after something happens. */
async function waits(writer: TestNode, reader: TestNode, happens: Event): Promise<Waited> {
  await using writing = await Application.start(writer.path);
  await using looking = await Application.start(reader.path);
  const [highest] = await writing.rows(`SELECT coalesce(max(id), 0) FROM ${TABLE}`);
  const first = Number(highest?.[0]) + 1;
  const end = first + MOST_ROWS;
  const watching = looking.watch(`SELECT max(id) FROM ${TABLE}`, end, LOOK_PAUSE_S, 2 * TIMEOUT_S);
  // its last request ends before the next begins
  await using clock = await Application.start(writer.path);
  let isOver = false;
  const rows = (async () => {
    const ends: number[] = [];
    while (!isOver) {
      ends.push(...(await writing.paced(work(100, { first: first + ends.length }), PAUSE_S, TIMEOUT_S)).ends);
    }
    return ends;
  })();
  // both end with their applications when the event fails, which is told instead
  for (const running of [watching, rows]) running.catch(() => {});
  await sleep(BEFORE_MS);
  const at = await clock.now();
  await happens();
  await sleep(AFTER_S * 1_000);
  isOver = true;
  const ends = await rows;
  await writing.write(work(1, { first: end }), 1);
  const { seen, reached } = await watching;
  if (!reached) throw new Error(`rows of ${writer.name} never arrived at ${reader.name}`);
  const delays = arrivals(first, ends, seen);
  const next = ends.findIndex((committed) => committed >= at);
  return {
    resumed: (ends[next]! + delays[next]! - at) / NS_PER_MS,
    longest: Math.max(...delays) / NS_PER_MS,
  };
}

/** Marmot and its broker, as a machine without power; Marmot's death alone would end the broker as asked. */
async function killAll(node: TestNode): Promise<void> {
  for (const pid of (await processesOf(node)).reverse()) process.kill(pid, "SIGKILL");
  await node.kill();
}

/** As a machine that hangs. */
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
