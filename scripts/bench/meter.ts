/** Measures resource usage: CPU time per process, broker traffic, peak memory and unrelated CPU load. */
import process from "node:process";
import type { Cluster } from "./cluster.ts";
import { readCpuSeconds, readMachineCpuSeconds, readMemoryUsage } from "./processes.ts";
import type { Cost } from "./results.ts";

const ROWS_PER_UNIT = 1_000;
const NS_PER_SECOND = 1e9;

/** Starts measuring. The returned function takes the number of rows written and returns the cost per 1,000 rows. */
export async function startMeter(cluster: Cluster): Promise<(rows: number) => Promise<Cost>> {
  const pids = listProcessIds(cluster);
  const before = await sampleUsage(cluster, pids);
  return async (rows) => {
    const after = await sampleUsage(cluster, pids);
    const spent = Object.keys(pids).map((name) => [name, (after.cpu[name] ?? 0) - (before.cpu[name] ?? 0)] as const);
    const own = spent.reduce((sum, [, seconds]) => sum + seconds, 0) + after.harness - before.harness;
    const units = rows / ROWS_PER_UNIT;
    const memory = Object.entries(pids).filter(([name]) => !name.startsWith("application"));
    return {
      cpu: Object.fromEntries(spent.map(([name, seconds]) => [name, seconds / units])),
      bytesIn: (after.traffic.received - before.traffic.received) / units,
      bytesOut: (after.traffic.sent - before.traffic.sent) / units,
      peakMemory: Object.fromEntries(
        await Promise.all(memory.map(async ([name, pid]) => [name, (await readMemoryUsage(pid)).peak] as const)),
      ),
      foreignCores: Math.max(0, (after.machine - before.machine - own) / (after.at - before.at)),
    };
  };
}

function listProcessIds({ nodes, broker }: Cluster): Record<string, number> {
  const pids: Record<string, number> = {};
  for (const node of nodes) {
    if (node.process !== undefined) pids[`node ${node.name}`] = node.pid;
    pids[`application ${node.name}`] = node.app.pid;
    pids[`application ${node.name}, reader`] = node.reader.pid;
  }
  pids.broker = broker.server.pid;
  return pids;
}

async function sampleUsage(cluster: Cluster, pids: Readonly<Record<string, number>>) {
  const names = Object.entries(pids);
  const seconds = await Promise.all(names.map(async ([name, pid]) => [name, await readCpuSeconds(pid)] as const));
  return {
    at: Number(process.hrtime.bigint()) / NS_PER_SECOND,
    cpu: Object.fromEntries(seconds) as Record<string, number>,
    machine: await readMachineCpuSeconds(),
    harness: await readCpuSeconds(process.pid),
    traffic: await cluster.broker.traffic(),
  };
}
