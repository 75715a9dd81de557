/** Measures the round trips and the traffic that nodes need on distant links. */
import { setTimeout as sleep } from "node:timers/promises";
import type { SlowLink } from "../../../tests/harness/slow_link.ts";
import { type Node, TABLE } from "../cluster.ts";
import { DistantCluster, WAIT } from "../distant_cluster.ts";
import { listProcessTree, measureCoreShare } from "../processes.ts";
import { type FigureName, Measurement, median } from "../results.ts";
import { computeDelays, createWorkload, measureSystems, NS_PER_MS, type Run, type Scenario } from "../run.ts";

const ROUND_TRIP_MS = 300;
const POLL_INTERVAL_S = 0.002;
const TIMEOUT_S = WAIT.timeoutMs / 1_000;
const LATENCY_ROWS = 8;
const LATENCY_PAUSE_S = 0.7;
const VERIFIED_ROWS = 50_000;
const LARGE_ROW_BYTES = 100_000;
const SMALL_UPDATES = 10;
/** Covers every periodic request of an idle node at least once. */
const IDLE_MS = 60_000;
const SETTLE_MS = 15_000;
const MS_PER_HOUR = 3_600_000;
/** The IPv4 and TCP headers, with timestamps, of one packet and its acknowledgment. */
const HEADER_BYTES_PER_PACKET = 2 * 52;

type Figures = Partial<Record<FigureName, number>>;

export const ROUND_TRIPS: Scenario = {
  name: "round-trips",
  about: `Counts the round trips of commits, restarts and commands, by adding ${ROUND_TRIP_MS} ms between all nodes.`,
  measure: async (run) => [
    ...await measureVariant(run, "round-trips", "Edge node, one broker", 1, (cluster) => {
      return measureRoundTrips(cluster, cluster.edge, [cluster.edge]);
    }),
    ...await measureVariant(run, "round-trips", "Broker node, three brokers", 3, async (cluster) => {
      // The nodes and their consumers move to their own brokers after the cluster has formed.
      await sleep(SETTLE_MS);
      await cluster.edge.stop();
      await cluster.run(cluster.node(0), "forget", await findNodeId(cluster, cluster.edge));
      return await measureRoundTrips(cluster, cluster.node(1), cluster.brokers);
    }),
  ],
};

export const TRAFFIC: Scenario = {
  name: "traffic",
  about: "Counts the bytes of three idle broker nodes, of an idle edge node, and of small updates to a large row.",
  measure: (run) => measureVariant(run, "traffic", "Three brokers and an edge node", 3, measureTraffic),
};

function measureVariant(
  run: Run,
  scenario: string,
  variant: string,
  brokers: 1 | 3,
  measure: (cluster: DistantCluster) => Promise<Figures>,
): Promise<Measurement[]> {
  return measureSystems(run, ({ name }) => new Measurement(scenario, name, variant, 0), async (result, system) => {
    await using cluster = await DistantCluster.start(system, brokers);
    const figures = await measure(cluster);
    result.add(figures);
    return Object.entries(figures).map(([name, value]) => `${name} ${value.toPrecision(3)}`).join(", ");
  });
}

async function findNodeId(cluster: DistantCluster, { database }: Node): Promise<string> {
  const listed: { id: string; name: string }[] = JSON.parse(await cluster.run(cluster.node(0), "nodes", "--json"));
  return listed.find(({ name }) => name.endsWith(database.path))!.id;
}

/** @param writers the nodes whose commits are timed. The restart and the commands run on `node`. */
async function measureRoundTrips(cluster: DistantCluster, node: Node, writers: readonly Node[]): Promise<Figures> {
  const first = cluster.node(0);
  await first.app.write(createWorkload(VERIFIED_ROWS), 1_000);
  await cluster.run(first, "wait", "--nodes", "all", "--timeout", "5m");
  const countTrips = async (action: () => Promise<number>) => {
    cluster.setRoundTrip(0);
    const withoutDelay = await action();
    cluster.setRoundTrip(ROUND_TRIP_MS);
    return (await action() - withoutDelay) / ROUND_TRIP_MS;
  };
  const timeCommand = (...args: string[]) => async () => {
    const start = performance.now();
    await cluster.run(node, ...args);
    return performance.now() - start;
  };
  const figures = {
    commitTrips: await countTrips(() => timeCommits(cluster, writers)),
    nodesTrips: await countTrips(timeCommand("nodes")),
    waitTrips: await countTrips(timeCommand("wait", "--nodes", "all")),
    // Reading rows overlaps with waiting, so subtracting a run without delay would understate the round trips.
    verifyTrips: await timeCommand("verify")() / ROUND_TRIP_MS / (VERIFIED_ROWS / 1_000),
  };
  await cluster.requireRelayedRoutes();
  return { ...figures, restartTrips: await timeRestart(cluster, node) / ROUND_TRIP_MS };
}

/** Returns the median time from a commit until a reader on another node sees it, over all writers and readers. */
async function timeCommits(cluster: DistantCluster, writers: readonly Node[]): Promise<number> {
  const highestId = `SELECT max(id) FROM ${TABLE}`;
  const delays: number[] = [];
  for (const writer of writers) {
    const first = Number((await writer.app.rows(highestId))[0]![0]) + 1;
    const readers = cluster.nodes.filter((node) => node !== writer && node.process !== undefined);
    const last = first + LATENCY_ROWS - 1;
    const watching = Promise.all(
      readers.map(({ reader }) => reader.watch(highestId, last, POLL_INTERVAL_S, TIMEOUT_S)),
    );
    const workload = createWorkload(LATENCY_ROWS, { first });
    const { ends } = await writer.app.writeThrottled(workload, LATENCY_PAUSE_S, TIMEOUT_S);
    for (const { seen } of await watching) delays.push(...computeDelays(first, ends, seen));
  }
  return median(delays) / NS_PER_MS;
}

/** Returns the time from a restarted node's first connection until its pending row is visible on the first node. */
async function timeRestart(cluster: DistantCluster, node: Node): Promise<number> {
  await node.stop();
  await node.app.script("INSERT INTO mark SELECT coalesce(max(id), 0) + 1, 0 FROM mark");
  const query = "SELECT max(id) FROM mark";
  const [expected] = await node.app.rows(query);
  // The other brokers keep trying to connect to a stopped one, so only the first node's relays show the restart.
  const countConnections = () => cluster.gatewayLinks[0]!.connectionCount + cluster.edgeLink!.connectionCount;
  const before = countConnections();
  await node.spawn();
  for (const deadline = performance.now() + WAIT.timeoutMs; countConnections() === before;) {
    if (performance.now() > deadline) throw new Error(`${node.name} did not connect:\n${node.process?.output}`);
    await sleep(POLL_INTERVAL_S * 1_000);
  }
  const start = await node.app.now();
  const end = await cluster.node(0).reader.waitForRow(query, expected!, POLL_INTERVAL_S, TIMEOUT_S);
  if (end === null) throw new Error(`${node.name} published nothing after its restart:\n${node.process?.output}`);
  await node.waitUntilDrained();
  return (end - start) / NS_PER_MS;
}

async function measureTraffic(cluster: DistantCluster): Promise<Figures> {
  const { brokers, gatewayLinks, edgeLink } = cluster;
  await sleep(SETTLE_MS);
  await cluster.requireRelayedRoutes();
  const pids = (await Promise.all(brokers.map(({ pid }) => listProcessTree(pid)))).flat();
  const [readBrokerBytes, readEdgeBytes] = [startByteMeter(gatewayLinks), startByteMeter([edgeLink!])];
  const cores = await measureCoreShare(pids, IDLE_MS);
  const toMegabytesPerHour = (bytes: number) => bytes / 1e6 * MS_PER_HOUR / IDLE_MS;
  const idle = {
    idleEdgeTraffic: toMegabytesPerHour(readEdgeBytes()),
    // Each byte between the brokers passes through the network interfaces of two of them.
    idleBrokerTraffic: toMegabytesPerHour(2 * readBrokerBytes() / brokers.length),
    idleCpu: cores / brokers.length,
  };
  if (idle.idleEdgeTraffic === 0) throw new Error("The edge node has moved to another relay");
  return { ...idle, updateTraffic: await measureUpdateBytes(cluster) / 1_000 };
}

/** Returns the edge node's traffic for one update of a small column in a large row. */
async function measureUpdateBytes({ edge, edgeLink }: DistantCluster): Promise<number> {
  const write = async (sql: string) => {
    await edge.app.script(sql);
    await edge.waitUntilDrained();
  };
  await write(`INSERT INTO ${TABLE}(id, number, data) VALUES (1, 0, randomblob(${LARGE_ROW_BYTES}))`);
  // The first update carries the whole row, and makes the node check which message version the others read.
  await write(`UPDATE ${TABLE} SET number = -1`);
  const readBytes = startByteMeter([edgeLink!]);
  for (let number = 1; number <= SMALL_UPDATES; number++) await write(`UPDATE ${TABLE} SET number = ${number}`);
  return readBytes() / SMALL_UPDATES;
}

/** Starts counting. The returned function returns the bytes in both directions since then, with estimated headers. */
function startByteMeter(links: readonly SlowLink[]): () => number {
  const count = ({ bytesToTarget, bytesFromTarget, packetCount }: SlowLink) =>
    bytesToTarget + bytesFromTarget + packetCount * HEADER_BYTES_PER_PACKET;
  const read = () => links.reduce((sum, link) => sum + count(link), 0);
  const before = read();
  return () => read() - before;
}
