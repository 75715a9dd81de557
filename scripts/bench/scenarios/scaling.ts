/** Measures how many more requests a real application serves on three nodes than alone. */
import { setTimeout as sleep } from "node:timers/promises";
import { limitCpu } from "../cpu_limit.ts";
import { listProcessTree, startCpuMeter } from "../processes.ts";
import { Measurement } from "../results.ts";
import { measureRound, type Run, type Scenario } from "../run.ts";
import { timeRequest } from "../site/clients.ts";
import { averageUsage, divideLoss, type Usage } from "../site/loss.ts";
import { type Mode, MODES, type Server, startNodes } from "../site/served_site.ts";
import { startThreadMeter } from "../site/thread_meter.ts";
import { prepareWagtail, type RealSite, startAlone } from "../site/wagtail.ts";
import type { System } from "../systems.ts";

const MS_PER_SECOND = 1_000;
/** Three nodes, the application alone and the clients must fit two cores. */
const CORE_SHARE = 0.4;
const CLIENTS_PER_NODE = 4;
const REQUESTS_PER_WRITE = 100;
/** Without --quick, both sides of each ratio serve at least this many requests over all rounds. */
const MIN_REQUESTS = 1_000;
/** The work that follows a load ends within this time. */
const SETTLE_MS = 3_000;

export const SCALING: Scenario = {
  name: "scaling",
  about:
    "Wagtail's requests per second with 99% reads, alone and on three nodes that each have the same share of a core.",
  async measure(run) {
    const sites = await prepareWagtail(run);
    const results: Measurement[] = [];
    for (const mode of MODES) {
      for (const site of sites) {
        for (const system of run.systems) results.push(...await measureSite(run, system, mode, site));
      }
    }
    return results;
  },
};

/** The servers that run at the same time, so that they compete alike for caches and for the host's processors. */
interface Sides {
  readonly alone: Server;
  readonly nodes: readonly Server[];
  readonly site: RealSite;
}

interface Load {
  readonly durationMs: number;
  readonly requests: number;
  readonly isReadOnly?: boolean;
}

/** Returns the site's rates. For persistent connections under `marmot serve`, the parts of the loss follow. */
async function measureSite(run: Run, system: System, mode: Mode, site: RealSite): Promise<Measurement[]> {
  const result = new Measurement("scaling", system.name, `${mode}, ${site.name}`, 0);
  const [warmUpMs, durationMs] = run.quick ? [3_000, 8_000] : [6_000, 12_000];
  const requests = run.quick ? 0 : Math.ceil(MIN_REQUESTS / run.rounds);
  await using resources = new AsyncDisposableStack();
  const alone = await startAlone(resources, site);
  const nodes = await startNodes(resources, system, mode, site);
  const sides = { alone, nodes, site };
  await measureMixedRates([[alone, ...nodes]], site, { durationMs: warmUpMs, requests: 0 });
  for (const { pid } of [alone, ...nodes]) resources.use(await limitCpu(pid, CORE_SHARE));
  const rounds: Usage[] = [];
  for (let round = 1; round <= run.rounds; round++) {
    await measureRound(run, round, result, async () => {
      const { aloneRate, rate, usage } = await measureLoad(sides, { durationMs, requests });
      rounds.push(usage);
      result.add({
        alonePageRate: aloneRate,
        threeNodes: rate / aloneRate,
        nodeShare: rate / nodes.length / aloneRate,
      });
      return `${rate.toFixed(1)} against ${aloneRate.toFixed(1)} requests/s`;
    });
  }
  if (mode !== "Site" || !site.isPersistent || result.failures.length > 0) return [result];
  return [result, ...await measureLoss(system, sides, averageUsage(rounds), durationMs)];
}

/** These phases follow the rounds, which they would otherwise warm up. */
async function measureLoss(system: System, sides: Sides, mixed: Usage, durationMs: number): Promise<Measurement[]> {
  await sleep(SETTLE_MS);
  const { usage: readOnly } = await measureLoad(sides, { durationMs, requests: 0, isReadOnly: true });
  await sleep(SETTLE_MS);
  const stopMeter = await startThreadMeter(sides.nodes.map(({ pid }) => pid));
  await sleep(durationMs);
  return Array.from(divideLoss(await stopMeter(), readOnly, mixed), ([row, loss]) => {
    const result = new Measurement("scaling", system.name, row, 0);
    result.add(loss);
    return result;
  });
}

async function measureLoad(
  { alone, nodes, site }: Sides,
  load: Load,
): Promise<{ aloneRate: number; rate: number; usage: Usage }> {
  const stopAloneMeter = await startCpuMeter(await listProcessTree(alone.pid));
  const stopMeter = await startThreadMeter(nodes.map(({ pid }) => pid));
  const start = performance.now();
  const [aloneRate = NaN, rate = NaN] = await measureMixedRates([[alone], nodes], site, load);
  const aloneRequests = aloneRate * (performance.now() - start) / MS_PER_SECOND;
  const writes = load.isReadOnly ? 0 : rate / REQUESTS_PER_WRITE;
  const usage = {
    cores: await stopMeter(),
    reads: (rate - writes) / nodes.length,
    writes,
    aloneCores: await stopAloneMeter() / aloneRequests * rate / nodes.length,
  };
  return { aloneRate, rate, usage };
}

/**
 * Keeps all groups of servers busy until each has reached the load's duration and requests, and returns their requests
 * per second. Any failed request fails the round.
 */
export function measureMixedRates(
  groups: readonly (readonly Pick<Server, "port">[])[],
  { page }: Pick<RealSite, "page">,
  { durationMs, requests, isReadOnly }: Load,
): Promise<number[]> {
  const loads = groups.map((servers) => ({ ports: servers.map(({ port }) => port), sent: 0 }));
  const start = performance.now();
  const isDone = () => performance.now() - start >= durationMs && loads.every(({ sent }) => sent >= requests);
  return Promise.all(loads.map(async (load) => {
    const { ports } = load;
    const runClient = async (client: number) => {
      let completed = 0;
      for (; !isDone(); completed++) {
        const isWrite = load.sent++ % REQUESTS_PER_WRITE === 0 && !isReadOnly;
        if (isWrite) await timeRequest({ ports, method: "POST" }, client);
        else await timeRequest({ ports, method: "GET" }, client, page);
      }
      return completed * MS_PER_SECOND / (performance.now() - start);
    };
    const clients = Array.from({ length: ports.length * CLIENTS_PER_NODE }, (_, client) => runClient(client));
    return (await Promise.all(clients)).reduce((sum, rate) => sum + rate);
  }));
}
