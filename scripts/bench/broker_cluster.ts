/** Measures three clustered brokers without Marmot, which is the lower bound for a cluster's latency and CPU time. */
import { setTimeout as sleep } from "node:timers/promises";
import { AckPolicy, DeliverPolicy, type JetStreamManager, jetstreamManager } from "@nats-io/jetstream";
import { connect, createInbox, type NatsConnection } from "@nats-io/transport-node";
import { waitUntil } from "../../tests/harness/cluster.ts";
import { freePort, type NatsServer, startNatsServer } from "../../tests/harness/nats.ts";
import { tempFolder } from "../../tests/harness/tmp.ts";
import { measureCoreShare, startCpuMeter } from "./processes.ts";

const BROKERS = 3;
export const STREAM = "alone";
const MESSAGE_BYTES = 200;
const FORMATION_TIMEOUT_MS = 60_000;
const DELIVERY_TIMEOUT_MS = 10_000;

export interface BrokerClusterResult {
  /** The time from each publish on one broker until its delivery on another, in milliseconds. */
  readonly delays: readonly number[];
  /** The CPU time of all brokers. It excludes the clients. */
  readonly cpuSeconds: number;
  /** The share of a core that one broker uses without messages. */
  readonly idleCpu: number;
}

/**
 * Publishes to a stream with three replicas that sync every message. As in Marmot's cluster, each broker has a client
 * that consumes the stream. The brokers are connected directly, without TLS.
 * @param pauseMs The average pause between publishes.
 */
export async function measureBrokerCluster(
  count: number,
  pauseMs: number,
  idleMs: number,
): Promise<BrokerClusterResult> {
  await using resources = new AsyncDisposableStack();
  const { servers, clients, manager } = await startBrokerCluster(resources);
  let delivered = Promise.withResolvers<number>();
  for (const client of clients) {
    await consume(client, () => client === clients[1] && delivered.resolve(performance.now()));
  }
  const stream = manager.jetstream();
  const pids = servers.map(({ pid }) => pid);
  const stopMeter = await startCpuMeter(pids);
  const delays: number[] = [];
  while (delays.length < count) {
    await sleep(2 * pauseMs * Math.random());
    const { promise, reject } = delivered = Promise.withResolvers();
    const timer = setTimeout(() => reject(new Error("Timed out waiting for a delivery")), DELIVERY_TIMEOUT_MS);
    const before = performance.now();
    const published = stream.publish(STREAM, new Uint8Array(MESSAGE_BYTES), { timeout: DELIVERY_TIMEOUT_MS });
    const [deliveredAt] = await Promise.all([promise, published]).finally(() => clearTimeout(timer));
    delays.push(deliveredAt - before);
  }
  const cpuSeconds = await stopMeter();
  return { delays, cpuSeconds, idleCpu: await measureCoreShare(pids, idleMs) / BROKERS };
}

/** Starts the brokers, each with a client, and creates the stream. */
export async function startBrokerCluster(
  resources: AsyncDisposableStack,
): Promise<{ servers: NatsServer[]; clients: NatsConnection[]; manager: JetStreamManager }> {
  const folder = resources.use(await tempFolder());
  const ports = await Promise.all(Array.from({ length: BROKERS }, freePort));
  const servers: NatsServer[] = [];
  const clients: NatsConnection[] = [];
  for (const port of ports) {
    const config = renderConfig(port, ports, folder.file(String(port)));
    const server = resources.use(await startNatsServer({ jetstream: false, config }));
    servers.push(server);
    clients.push(resources.adopt(await connect({ servers: server.url }), (client) => client.close()));
  }
  const manager = await jetstreamManager(clients[0]!, { checkAPI: false, timeout: 1_000 });
  const addStream = () => manager.streams.add({ name: STREAM, subjects: [STREAM], num_replicas: BROKERS });
  await waitUntil("the brokers have formed a cluster", () => addStream().then(() => true, () => false), {
    timeoutMs: FORMATION_TIMEOUT_MS,
  });
  return { servers, clients, manager };
}

function renderConfig(port: number, ports: readonly number[], store: string): string {
  const routes = ports.filter((other) => other !== port).map((other) => `"nats://127.0.0.1:${other}"`);
  return [
    `server_name: "broker-${port}"`,
    `jetstream {\n store_dir: ${JSON.stringify(store)}\n sync_interval: always\n}`,
    `cluster {\n name: "bench"\n listen: "127.0.0.1:${port}"\n routes: [${routes.join(", ")}]\n}`,
  ].join("\n");
}

/** Creates the same kind of consumer as a node does. */
async function consume(client: NatsConnection, onMessage: () => void): Promise<void> {
  const inbox = createInbox();
  client.subscribe(inbox, { callback: (error) => void (error === null && onMessage()) });
  const manager = await jetstreamManager(client, { checkAPI: false });
  await manager.consumers.add(STREAM, {
    deliver_subject: inbox,
    deliver_policy: DeliverPolicy.New,
    ack_policy: AckPolicy.None,
    mem_storage: true,
    num_replicas: 1,
  });
}
