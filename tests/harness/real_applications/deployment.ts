/** Runs the two Marmot nodes under a real application, set up as a user would, and disconnects them on request. */
import assert from "node:assert/strict";
import type { Findings } from "../../../src/doctor/findings.ts";
import { App } from "../app.ts";
import { Cluster, TestNode } from "../cluster.ts";
import { type NatsServer, startNatsServer } from "../nats.ts";
import { runProgram } from "../process.ts";
import { marmotCommand } from "../runtime.ts";
import { type TempFolder, tempFolder } from "../tmp.ts";
import { Link } from "../torture/link.ts";

export const NODES = ["a", "b"] as const;
export type NodeName = typeof NODES[number];

const COMMAND_TIMEOUT_MS = 180_000;

/** Runs `action` for both nodes concurrently. It waits for both before it fails, so that no process starts later. */
export async function onBothNodes<T>(action: (node: NodeName) => Promise<T>): Promise<[T, T]> {
  const [a, b] = [action("a"), action("b")];
  await Promise.allSettled([a, b]);
  return [await a, await b];
}

export class Deployment implements AsyncDisposable {
  readonly #cluster: Cluster;
  readonly #links = { a: new Link("a to broker"), b: new Link("b to broker") };
  readonly #owned: AsyncDisposable[] = [];

  private constructor(readonly folder: TempFolder, private readonly broker: NatsServer) {
    this.#cluster = new Cluster([], broker, folder);
  }

  static async create(): Promise<Deployment> {
    return new Deployment(await tempFolder(), await startNatsServer());
  }

  database(node: NodeName): string {
    return this.folder.file(`${node}.db`);
  }

  node(name: NodeName): TestNode {
    return this.#cluster[name];
  }

  /** Disposes of an application process before the nodes and their files. */
  own<T extends AsyncDisposable>(resource: T): T {
    this.#owned.unshift(resource);
    return resource;
  }

  /** Runs `doctor --fix` on the database that the application has created for node a, and clones it to node b. */
  async start(): Promise<void> {
    await this.marmot("a", "doctor", "--fix", "--wal");
    await this.#startNode("a");
    await this.marmot("a", "clone", "--to", this.database("b"));
    await this.#startNode("b");
    await this.settle();
  }

  async #startNode(name: NodeName): Promise<void> {
    const path = this.database(name);
    const url = `nats://127.0.0.1:${await this.#links[name].open(this.broker.port)}`;
    const node = new TestNode(name, path, await App.start(path), ["--nats-url", url, "--wal"], false);
    this.#cluster.nodes.push(node);
    await node.start();
    await node.marmot?.waitFor(/ connected broker=/);
  }

  /** Runs a Marmot command, and rejects if it fails. */
  async marmot(node: NodeName, ...args: string[]): Promise<void> {
    const { code, stdout, stderr } = await this.#run(node, args);
    assert.equal(code, 0, `marmot ${args.join(" ")} failed on node ${node}:\n${stdout}${stderr}`);
  }

  async doctor(node: NodeName): Promise<Findings> {
    const { stdout, stderr } = await this.#run(node, ["doctor", "--json"]);
    assert.ok(stdout.startsWith("{"), `marmot doctor failed on node ${node}:\n${stdout}${stderr}`);
    return JSON.parse(stdout);
  }

  #run(node: NodeName, args: readonly string[]) {
    const command = [...marmotCommand(), ...args, "--db-path", this.database(node)];
    return runProgram(command, { timeoutMs: COMMAND_TIMEOUT_MS });
  }

  /** Waits until both nodes have published and applied everything. */
  settle(): Promise<void> {
    return this.#cluster.settled();
  }

  /**
   * Disconnects a node from the broker while `body` runs. Its writes are published after all those of the other node,
   * so they would win any conflict, however stale they are.
   */
  async outage(offline: NodeName, body: () => Promise<unknown>): Promise<void> {
    await this.settle();
    this.#links[offline].refuse();
    await body();
    await this.#cluster.settled({ nodes: [this.node(offline === "a" ? "b" : "a")] });
    const { pending } = await this.node(offline).app.replicationState();
    assert.notDeepEqual(pending, {}, `Node ${offline} has no unpublished writes, so the outage tested nothing.`);
    this.#links[offline].clearFaults();
    await this.settle();
  }

  async [Symbol.asyncDispose](): Promise<void> {
    for (const resource of this.#owned) await resource[Symbol.asyncDispose]();
    await this.#cluster[Symbol.asyncDispose]();
    for (const link of Object.values(this.#links)) await link[Symbol.asyncDispose]();
  }
}
