/** Measures the CPU time of a node's process tree by kind of thread, from /proc. */
import {
  listProcessTree,
  readCpuSeconds,
  readProcessName,
  readThreadCpuSeconds,
  readThreadName,
} from "../processes.ts";

const MS_PER_SECOND = 1_000;

export const THREAD_KINDS = [
  "Application",
  "Main thread",
  "Proxy's thread",
  "Marmot's other threads",
  "Runtime's threads",
  "Broker",
] as const;
export type ThreadKind = typeof THREAD_KINDS[number];
export type ByThreadKind = Readonly<Record<ThreadKind, number>>;

/** The threads that last as long as the node. Deno only numbers them, so its proxy counts as one of the others. */
const OTHER_THREAD = /^(gateway|routes|worker-\d+)$/;

export function mapThreadKinds(compute: (kind: ThreadKind) => number): ByThreadKind {
  return Object.fromEntries(THREAD_KINDS.map((kind) => [kind, compute(kind)])) as ByThreadKind;
}

/** Starts measuring. The returned function returns the cores that each kind has used since, on an average node. */
export async function startThreadMeter(nodePids: readonly number[]): Promise<() => Promise<ByThreadKind>> {
  const sample = async () => {
    const nodes = await Promise.all(nodePids.map(readNodeSeconds));
    return mapThreadKinds((kind) => nodes.reduce((sum, node) => sum + node[kind], 0) / nodes.length);
  };
  const [before, start] = [await sample(), performance.now()];
  return async () => {
    const [after, seconds] = [await sample(), (performance.now() - start) / MS_PER_SECOND];
    return mapThreadKinds((kind) => (after[kind] - before[kind]) / seconds);
  };
}

async function readNodeSeconds(nodePid: number): Promise<ByThreadKind> {
  const seconds = { ...mapThreadKinds(() => 0) };
  // The runtime's threads end when they have no work, so their time is the remainder of the process's total.
  seconds["Runtime's threads"] = await readCpuSeconds(nodePid);
  for (const [thread, threadSeconds] of await readThreadCpuSeconds(nodePid)) {
    const kind = Number(thread) === nodePid ? "Main thread" : classifyThread(await readThreadName(nodePid, thread));
    seconds[kind] += threadSeconds;
    seconds["Runtime's threads"] -= threadSeconds;
  }
  for (const pid of (await listProcessTree(nodePid)).slice(1)) {
    const kind = (await readProcessName(pid)).startsWith("nats-server") ? "Broker" : "Application";
    seconds[kind] += await readCpuSeconds(pid);
  }
  return seconds;
}

function classifyThread(name: string): ThreadKind {
  if (name === "proxy") return "Proxy's thread";
  return OTHER_THREAD.test(name) ? "Marmot's other threads" : "Runtime's threads";
}
