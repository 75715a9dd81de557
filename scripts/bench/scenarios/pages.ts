/** Measures what a page of a real application costs on a node, and how a site's capacity grows with its nodes. */
import { limitCpu } from "../cpu_limit.ts";
import { listProcessTree, startCpuMeter } from "../processes.ts";
import { Measurement, median } from "../results.ts";
import { measureSystems, type Run, type Scenario } from "../run.ts";
import { timeRequest } from "../site/clients.ts";
import {
  listServers,
  prepareWagtail,
  prepareWordPress,
  type RealSite,
  type Server,
  startAlone,
  startBesideSidecar,
  startServed,
} from "../site/real_sites.ts";
import { MIN_SCALING_REQUESTS } from "../site/variants.ts";
import type { System } from "../systems.ts";

const MS_PER_SECOND = 1_000;
const WARM_UP_PAGES = 100;
const PAGES_PER_SERIES = 25;
/** Five nodes, the application alone and the clients must fit two cores. */
const CORE_SHARE = 0.28;
const CLIENTS_PER_NODE = 4;
const REQUESTS_PER_WRITE = 100;
const CLUSTER_SIZES = [[1, "oneNode"], [3, "threeNodes"], [5, "fiveNodes"]] as const;

type Measure = (result: Measurement, system: System, site: RealSite, run: Run) => Promise<string>;

export const PAGES: Scenario = {
  name: "pages",
  about: "The CPU time for a page of Wagtail and of WordPress, alone and on one of three nodes.",
  measure: (run) => measureSites(run, "pages", comparePageCosts),
};

export const SCALING: Scenario = {
  name: "scaling",
  about: "Requests per second with 99% reads on one, three and five nodes that each have the same share of a core.",
  measure: (run) => measureSites(run, "scaling", compareClusterSizes),
};

export const SIDECAR_SCALING: Scenario = {
  name: "scaling-sidecar",
  about: "The part of `scaling` in which Wagtail runs beside a sidecar, without the proxy and the write lease.",
  async measure(run) {
    const results: Measurement[] = [];
    for (const site of await prepareWagtail(run)) {
      const create = ({ name }: System) => new Measurement("scaling-sidecar", name, site.name, 0);
      const measure = (result: Measurement, system: System) =>
        compareClusterSizes(result, system, site, run, startBesideSidecar);
      results.push(...await measureSystems(run, create, measure));
    }
    return results;
  },
};

async function measureSites(run: Run, scenario: string, measure: Measure): Promise<Measurement[]> {
  await using resources = new AsyncDisposableStack();
  const results: Measurement[] = [];
  for (const site of [...await prepareWagtail(run), await prepareWordPress(resources, run)]) {
    const create = ({ name }: System) => new Measurement(scenario, name, site.name, 0);
    results.push(...await measureSystems(run, create, (result, system) => measure(result, system, site, run)));
  }
  return results;
}

async function comparePageCosts(result: Measurement, system: System, site: RealSite, run: Run): Promise<string> {
  await using resources = new AsyncDisposableStack();
  const alone = await startAlone(resources, site);
  const node = listServers(resources.use(await startServed(system, site, 3)))[1]!;
  await Promise.all([alone, node].map((server) => measurePageCost(server, site, WARM_UP_PAGES)));
  // Short alternating series keep changes in the machine's speed out of the ratio.
  const series: { alone: PageCost; node: PageCost }[] = [];
  while (series.length < (run.quick ? 5 : 15)) {
    series.push({
      alone: await measurePageCost(alone, site, PAGES_PER_SERIES),
      node: await measurePageCost(node, site, PAGES_PER_SERIES),
    });
  }
  const pageFactor = median(series.map(({ alone, node }) => node.totalMs / alone.totalMs));
  result.add({
    alonePageCpu: median(series.map(({ alone }) => alone.totalMs)),
    pageCpu: median(series.map(({ node }) => node.totalMs)),
    marmotPageCpu: median(series.map(({ node }) => node.parentMs)),
    pageFactor,
  });
  return `${pageFactor.toFixed(2)} times the application alone`;
}

/** The CPU time per page of a server's process tree, and of its first process. */
interface PageCost {
  readonly totalMs: number;
  readonly parentMs: number;
}

async function measurePageCost({ port, pid }: Server, { page }: RealSite, pages: number): Promise<PageCost> {
  const [readTotal, readParent] = [await startCpuMeter(await listProcessTree(pid)), await startCpuMeter([pid])];
  for (let count = 0; count < pages; count++) await timeRequest({ ports: [port], method: "GET" }, 0, page);
  return { totalMs: await readTotal() * MS_PER_SECOND / pages, parentMs: await readParent() * MS_PER_SECOND / pages };
}

async function compareClusterSizes(
  result: Measurement,
  system: System,
  site: RealSite,
  run: Run,
  start: typeof startServed = startServed,
): Promise<string> {
  await using resources = new AsyncDisposableStack();
  const alone = await startAlone(resources, site);
  const served = resources.use(await start(system, site, 1));
  const [warmUpMs, durationMs] = run.quick ? [3_000, 8_000] : [6_000, 20_000];
  const requests = run.quick ? 0 : Math.ceil(MIN_SCALING_REQUESTS / run.rounds);
  const summary: string[] = [];
  for (const [size, figure] of CLUSTER_SIZES) {
    await served.grow(size);
    const nodes = listServers(served);
    await measureMixedRates([[alone, ...nodes]], site, { durationMs: warmUpMs, requests: 0 });
    using limits = new DisposableStack();
    for (const { pid } of [alone, ...nodes]) limits.use(await limitCpu(pid, CORE_SHARE));
    // Both run at the same time, so that they compete alike for caches and for the host's processors.
    const [aloneRate = NaN, rate = NaN] = await measureMixedRates([[alone], nodes], site, { durationMs, requests });
    result.add({ alonePageRate: aloneRate, [figure]: rate / aloneRate });
    summary.push(`${size}: ${rate.toFixed(1)} against ${aloneRate.toFixed(1)} requests/s`);
  }
  return summary.join(", ");
}

/**
 * Keeps all groups of servers busy until each has reached the minimum, and returns their requests per second. Any failed
 * request fails the round.
 */
export function measureMixedRates(
  groups: readonly (readonly Pick<Server, "port">[])[],
  { page }: Pick<RealSite, "page">,
  minimum: { readonly durationMs: number; readonly requests: number },
): Promise<number[]> {
  const loads = groups.map((servers) => ({ ports: servers.map(({ port }) => port), sent: 0 }));
  const start = performance.now();
  const isDone = () =>
    performance.now() - start >= minimum.durationMs && loads.every(({ sent }) => sent >= minimum.requests);
  return Promise.all(loads.map(async (load) => {
    const { ports } = load;
    const runClient = async (client: number) => {
      let completed = 0;
      for (; !isDone(); completed++) {
        if (load.sent++ % REQUESTS_PER_WRITE === 0) await timeRequest({ ports, method: "POST" }, client);
        else await timeRequest({ ports, method: "GET" }, client, page);
      }
      return completed * MS_PER_SECOND / (performance.now() - start);
    };
    const clients = Array.from({ length: ports.length * CLIENTS_PER_NODE }, (_, client) => runClient(client));
    return (await Promise.all(clients)).reduce((sum, rate) => sum + rate);
  }));
}
