/** Prints the figures of the `distance` scenario as JSON. Arguments: SETTINGS, a RemoteSettings object as JSON. */
import process from "node:process";
import { setTimeout as sleep } from "node:timers/promises";
import { median } from "../results.ts";
import { measureLatency, type Site, timeRequest, waitUntilWritable } from "./clients.ts";

export interface RemoteSettings {
  readonly site: Site;
  /** The measured round trip between the nodes. */
  readonly roundTripMs: number;
  readonly phaseMs: number;
  readonly measuresReads: boolean;
}

/** The brokers need about 15 seconds to find out that they are far apart. */
const WARM_UP_MS = 15_000;
const OCCASIONAL_PAUSE_MS = 2_000;
const VISITORS_PER_NODE = 4;
const READS = 90;
const MS_PER_SECOND = 1_000;

const { site, roundTripMs, phaseMs, measuresReads }: RemoteSettings = JSON.parse(process.argv[2]!);
const nodes = [...site.ports.keys()];

/** Returns the durations of each node's writes. Each visitor writes on its list of nodes in turn. */
async function visit(visitors: readonly (readonly number[])[], durationMs: number, pauseMs = 0): Promise<number[][]> {
  const [durations, end] = [nodes.map((): number[] => []), performance.now() + durationMs];
  await Promise.all(visitors.map(async (visited) => {
    while (performance.now() < end) {
      for (const node of visited) {
        await sleep(pauseMs);
        durations[node]!.push(await timeRequest(site, node));
      }
    }
  }));
  return durations;
}

function listMedianTrips(durations: readonly number[][]): number[] {
  return durations.map((one) => median(one) / roundTripMs);
}

await waitUntilWritable(site);
await visit([nodes], WARM_UP_MS);
const single = await visit([nodes], phaseMs);
const occasional = await visit([nodes], 2 * phaseMs, OCCASIONAL_PAUSE_MS);
const start = performance.now();
const concurrent = await visit(nodes.flatMap((node) => Array(VISITORS_PER_NODE).fill([node])), phaseMs);
const visitorRate = concurrent.flat().length * MS_PER_SECOND / (performance.now() - start);
const figures = {
  consecutiveP50: median(single.flat()),
  bestTrips: Math.min(...listMedianTrips(single)),
  worstTrips: Math.max(...listMedianTrips(single)),
  occasionalTrips: Math.max(...listMedianTrips(occasional)),
  visitorTrips: Math.max(...listMedianTrips(concurrent)),
  visitorRate,
  ...measuresReads && { readP50: await measureLatency({ ...site, method: "GET" }, READS) },
};
process.stdout.write(`${JSON.stringify(figures)}\n`);
