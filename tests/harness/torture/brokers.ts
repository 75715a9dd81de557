/** Runs a cluster of three external nats-servers whose routes pass through links that can inject faults. */
import { setTimeout as sleep } from "node:timers/promises";
import { freePort, type NatsServer, startNatsServer } from "../nats.ts";
import { within } from "../process.ts";
import { Link } from "./link.ts";

export const BROKERS = 3;
/** Small enough that the workload's large rows must be fragmented. */
const MAX_PAYLOAD = 65_536;
const CLUSTER_TIMEOUT_MS = 40_000;
const POLL_MS = 50;

/** Injects faults into three brokers, which are identified by index. */
export interface HurtBrokers extends AsyncDisposable {
  /** The links between the brokers. Empty if the brokers are embedded. */
  readonly routes: readonly Link[];
  kill(place: number): Promise<void>;
  restart(place: number): Promise<void>;
  freeze(place: number): Promise<void>;
  thaw(place: number): void;
  /** Returns each broker's log so far. */
  logs(): Promise<string[]>;
}

interface Place {
  readonly clientPort: number;
  readonly routePort: number;
}

export class Brokers implements HurtBrokers {
  /** The output of each server's previous processes. */
  readonly #formerly: string[] = Array.from({ length: BROKERS }, () => "");

  private constructor(
    private readonly servers: readonly NatsServer[],
    readonly routes: readonly Link[],
  ) {}

  static async start(): Promise<Brokers> {
    const places: Place[] = [];
    for (let i = 0; i < BROKERS; i++) places.push({ clientPort: await freePort(), routePort: await freePort() });
    const { links, ports } = await linkRoutes(places);
    const servers = await Promise.all(places.map(({ clientPort }, i) =>
      startNatsServer({
        port: clientPort,
        config: configuration(i, places[i]!, ports[i]!),
      })
    ));
    const brokers = new Brokers(servers, links);
    const elected = async () => {
      while (!servers.some(({ log }) => log.includes("new metadata leader"))) await sleep(POLL_MS);
    };
    await within(
      CLUSTER_TIMEOUT_MS,
      elected(),
      () => `no metadata leader was elected:\n${servers.map(({ log }) => log).join("\n")}`,
    );
    return brokers;
  }

  /** The client port of each server. */
  get ports(): number[] {
    return this.servers.map(({ port }) => port);
  }

  /** Kills a server and preserves its log. */
  async kill(place: number): Promise<void> {
    const server = this.servers[place]!;
    this.#formerly[place] += server.log;
    await server.kill();
  }

  async restart(place: number): Promise<void> {
    await this.servers[place]!.restart();
  }

  freeze(place: number): Promise<void> {
    return Promise.resolve(this.servers[place]!.freeze());
  }

  thaw(place: number): void {
    this.servers[place]!.thaw();
  }

  logs(): Promise<string[]> {
    return Promise.resolve(this.servers.map(({ log }, place) => this.#formerly[place]! + log));
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await Promise.all(this.servers.map((server) => server[Symbol.asyncDispose]()));
    await Promise.all(this.routes.map((link) => link[Symbol.asyncDispose]()));
  }
}

/**
 * Creates a link for each pair of servers. `ports[i]` lists the proxy ports through which server i reaches its peers.
 */
async function linkRoutes(places: readonly Place[]): Promise<{ links: Link[]; ports: number[][] }> {
  const links: Link[] = [];
  const ports: number[][] = places.map(() => []);
  for (let i = 0; i < places.length; i++) {
    for (let j = i + 1; j < places.length; j++) {
      const link = new Link(`n${i + 1}~n${j + 1}`);
      links.push(link);
      ports[i]!.push(await link.open(places[j]!.routePort, "forward"));
      ports[j]!.push(await link.open(places[i]!.routePort, "backward"));
    }
  }
  return { links, ports };
}

/** Advertises only the unused port 9, so that no client or peer can bypass the links. */
function configuration(place: number, { routePort }: Place, others: readonly number[]): string {
  return `server_name: n${place + 1}
max_payload: ${MAX_PAYLOAD}
cluster {
  name: torture
  listen: "127.0.0.1:${routePort}"
  advertise: "127.0.0.1:9"
  no_advertise: true
  routes: [${others.map((port) => `"nats://127.0.0.1:${port}"`).join(", ")}]
}`;
}
