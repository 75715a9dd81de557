/** Measures a web site on the default cluster, next to one machine and dqlite. Needs wrk and dqlite. */
import { setTimeout as sleep } from "node:timers/promises";
import { Measurement } from "../results.ts";
import { measureRound, type Run, type Scenario } from "../run.ts";
import { measureLatency, measureWriteRate, type Site, waitUntilWritable } from "../site/clients.ts";
import { type Deployment, startDqlite, startMarmot, startMinimalLease, startOneMachine } from "../site/deployments.ts";
import type { System } from "../systems.ts";

const CLIENTS = 48;
const CONSECUTIVE_REQUESTS = 300;
const CHECK_REQUESTS = 150;
/** An idle holder has released the lease after this time. */
const RELEASE_MS = 1_500;

interface Contender {
  readonly result: Measurement;
  start(resources: AsyncDisposableStack): Promise<Deployment>;
  /** dqlite's server rejects concurrent writes instead of queuing them, so their rate would say nothing about dqlite. */
  readonly queuesWrites: boolean;
}

export const SITE: Scenario = {
  name: "site",
  about: "A fast web application behind --proxy on three invited nodes, next to one machine and dqlite.",
  async measure(run) {
    const contenders = listContenders(run);
    for (let round = 1; round <= run.rounds; round++) {
      for (const contender of contenders) {
        await measureRound(run, round, contender.result, () => measureSite(contender, run.quick ? 4 : 8));
      }
    }
    return contenders.map(({ result }) => result);
  },
};

/** Returns the latency of consecutive writes, as a multiple of the minimal lease's. This needs neither wrk nor dqlite. */
export async function measureWriteFactor(system: System): Promise<number> {
  await using resources = new AsyncDisposableStack();
  const [marmot, minimal] = [await startMarmot(resources, system), await startMinimalLease(resources)];
  await waitUntilWritable(marmot);
  const compare = async () =>
    await measureLatency(marmot, CHECK_REQUESTS) / await measureLatency(minimal, CHECK_REQUESTS);
  await compare();
  const factor = Math.min(await compare(), await compare());
  await marmot.verify?.();
  return factor;
}

function listContenders({ systems }: Run): Contender[] {
  const create = (variant: string, name: string, start: Contender["start"]) => {
    return { result: new Measurement("site", name, variant, 0), start, queuesWrites: true };
  };
  return [
    create("One machine", "SQLite", startOneMachine),
    ...systems.map((system) => create("Three nodes", system.name, (resources) => startMarmot(resources, system))),
    { ...create("Three nodes", "dqlite", startDqlite), queuesWrites: false },
  ];
}

async function measureSite({ result, start, queuesWrites }: Contender, seconds: number): Promise<string> {
  await using resources = new AsyncDisposableStack();
  const site = await start(resources);
  await waitUntilWritable(site);
  // The JIT compilers need both kinds of load to warm up.
  if (queuesWrites) await measureWriteRate(site, CLIENTS, seconds);
  await measureLatency(site, CONSECUTIVE_REQUESTS);
  if (queuesWrites) result.add({ siteRate: await measureWriteRate(site, CLIENTS, seconds) });
  const consecutiveP50 = await measureLatency(site, CONSECUTIVE_REQUESTS);
  result.add({ consecutiveP50 });
  await measureReads(result, site);
  await site.verify?.();
  await measureFailure(result, site);
  return `${consecutiveP50.toFixed(1)} ms per write`;
}

async function measureReads(result: Measurement, { ports }: Site): Promise<void> {
  await measureLatency({ ports, method: "GET" }, CONSECUTIVE_REQUESTS);
  result.add({ readP50: await measureLatency({ ports, method: "GET" }, CONSECUTIVE_REQUESTS) });
}

/** Measures the time until the second node accepts a write after the first has failed while it held the lease. */
async function measureFailure(result: Measurement, { ports, method, killFirstNode }: Deployment): Promise<void> {
  if (killFirstNode === undefined) return;
  await sleep(RELEASE_MS);
  // A node keeps the lease after two writes in a row.
  await measureLatency({ ports: ports.slice(0, 1), method }, 2);
  await killFirstNode();
  const start = performance.now();
  await waitUntilWritable({ ports: ports.slice(1, 2), method });
  result.add({ resumed: performance.now() - start });
}
