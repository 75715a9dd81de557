/** Sets up nodes that joined by invitation and reach each other's gateways only through relays. */
import { mkdir, readdir, readFile, readlink, writeFile } from "node:fs/promises";
import { env } from "node:process";
import { quoteShellWord } from "../../src/core/format.ts";
import { freePort } from "../../tests/harness/nats.ts";
import { runProgram } from "../../tests/harness/process.ts";
import { SlowLink } from "../../tests/harness/slow_link.ts";
import { type TempFolder, tempFolder } from "../../tests/harness/tmp.ts";
import { Application } from "./application.ts";
import { Database, Node, NodeGroup } from "./cluster.ts";
import { listProcessTree } from "./processes.ts";
import type { System } from "./systems.ts";

export const WAIT = { timeoutMs: 600_000 };

export class DistantCluster extends NodeGroup {
  /** The relay in front of each broker node's gateway. */
  readonly gatewayLinks: SlowLink[] = [];
  /** A second relay to the first gateway, which carries only the edge node's first connection. */
  edgeLink: SlowLink | undefined;
  #firstGatewayPort = 0;
  #deadEnd: SlowLink | undefined;

  private constructor(
    system: System,
    private readonly program: readonly string[],
    private readonly members: Node[],
    private readonly directory: TempFolder,
  ) {
    super(system, members, 1, directory);
  }

  /** Starts the given number of broker nodes, followed by one edge node. The relays add no delay yet. */
  static async start(system: System, brokers: 1 | 3): Promise<DistantCluster> {
    if (system.program === undefined) throw new Error(`Cannot measure ${system.name}: it has no embedded broker.`);
    const cluster = new DistantCluster(system, system.program, [], await tempFolder());
    try {
      await cluster.#writeServerWrapper();
      for (let index = 1; index <= brokers; index++) await cluster.#addBroker(`broker${index}`);
      if (brokers > 1) await cluster.node(0).process!.waitFor("cluster formed", WAIT);
      cluster.edgeLink = await SlowLink.to(cluster.#firstGatewayPort);
      await cluster.#addNode("edge", ["--broker", "never"], cluster.edgeLink);
      await cluster.waitUntilReplicating();
    } catch (error) {
      await cluster[Symbol.asyncDispose]();
      throw error;
    }
    return cluster;
  }

  get edge(): Node {
    return this.nodes.at(-1)!;
  }

  get brokers(): readonly Node[] {
    return this.nodes.slice(0, -1);
  }

  get links(): SlowLink[] {
    return [...this.gatewayLinks, ...this.edgeLink === undefined ? [] : [this.edgeLink]];
  }

  setRoundTrip(ms: number): void {
    for (const link of this.links) link.roundTripMs = ms;
  }

  /** Runs a Marmot command on a node's database and returns its output. */
  async run(node: Node, ...args: string[]): Promise<string> {
    const { code, stdout, stderr } = await runProgram(
      [...this.program, ...args, "--db-path", node.database.path],
      WAIT,
    );
    if (code !== 0) throw new Error(`Cannot run marmot ${args[0]} on ${node.name}: ${stderr}${stdout}`);
    return stdout;
  }

  /** Throws if two brokers have a connection that bypasses the relays. */
  async requireRelayedRoutes(): Promise<void> {
    const sockets = await Promise.all(this.brokers.map(({ pid }) => listConnections(pid)));
    const isDirect = sockets.some((own) =>
      own.some(([local, remote]) =>
        sockets.some((other) => other !== own && other.some((ends) => ends[0] === remote && ends[1] === local))
      )
    );
    if (isDirect) throw new Error("Two brokers are connected directly instead of through a relay");
  }

  override async [Symbol.asyncDispose](): Promise<void> {
    this.setRoundTrip(0);
    await super[Symbol.asyncDispose]();
    await Promise.all([...this.links, this.#deadEnd].map((link) => link?.[Symbol.asyncDispose]()));
  }

  /**
   * Brokers tell each other about their loopback route ports, which on one machine leads to routes that bypass the
   * relays. A wrapper makes them advertise a port that closes every connection instead.
   */
  async #writeServerWrapper(): Promise<void> {
    const deadEnd = this.#deadEnd = Object.assign(await SlowLink.to(0), { isDown: true });
    const command = `exec ${quoteShellWord(env.MARMOT_NATS_SERVER!)} "$@" --cluster_advertise ${deadEnd.address}`;
    await writeFile(this.directory.file("nats-server"), `#!/bin/sh\n${command}\n`, { mode: 0o700 });
  }

  async #addBroker(name: string): Promise<void> {
    const port = await freePort();
    this.#firstGatewayPort ||= port;
    const link = await SlowLink.to(port);
    const [first] = this.gatewayLinks;
    this.gatewayLinks.push(link);
    const gateway = ["--broker-addr", `127.0.0.1:${port}`, "--advertise-addr", link.address];
    await this.#addNode(name, [...gateway, "--nats-server", this.directory.file("nats-server")], first);
  }

  async #addNode(name: string, flags: readonly string[], joinVia: SlowLink | undefined): Promise<void> {
    await mkdir(this.directory.file(name));
    const path = this.directory.file(name, "my.db");
    const gateway = ["--broker-addr", `127.0.0.1:${this.#firstGatewayPort}`];
    const invitation = joinVia &&
      await this.run(this.node(0), "invite", "--advertise-addr", joinVia.address, ...gateway);
    const command = [...this.program, "--db-path", path, ...flags, ...invitation ? ["--join", invitation.trim()] : []];
    const node = new Node(await Database.create(path), await Application.start(path), name, command);
    this.members.push(node);
    await node.start();
    await node.process!.waitFor(" connected broker=", WAIT);
  }
}

/** Returns the local and remote addresses of the TCP connections of a process and its descendants. */
async function listConnections(pid: number): Promise<(readonly [local: string, remote: string])[]> {
  const targets = new Set<string>();
  for (const member of await listProcessTree(pid)) {
    for (const descriptor of await readdir(`/proc/${member}/fd`)) {
      targets.add(await readlink(`/proc/${member}/fd/${descriptor}`).catch(() => "closed since the listing"));
    }
  }
  const rows = (await readFile("/proc/net/tcp", "utf8")).split("\n").map((line) => line.trim().split(/\s+/));
  return rows.filter((fields) => targets.has(`socket:[${fields[9]}]`)).map((fields) => [fields[1]!, fields[2]!]);
}
