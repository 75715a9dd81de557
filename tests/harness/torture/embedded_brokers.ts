/** Injects faults into the embedded brokers that the first three nodes run in an automatically formed cluster. */
import { readFile } from "node:fs/promises";
import process from "node:process";
import { BROKER_COUNT, type BrokerControl } from "./brokers.ts";
import type { TortureNode } from "./node.ts";

export class EmbeddedBrokers implements BrokerControl {
  readonly routes = [];
  readonly #frozen = new Map<number, number>();

  constructor(private readonly nodes: readonly TortureNode[]) {}

  async kill(index: number): Promise<void> {
    signal(await this.#readPid(index), "SIGKILL");
  }

  /** Does nothing, because Marmot restarts its own broker. */
  restart(): Promise<void> {
    return Promise.resolve();
  }

  async freeze(index: number): Promise<void> {
    const pid = await this.#readPid(index);
    signal(pid, "SIGSTOP");
    if (pid !== undefined) this.#frozen.set(index, pid);
  }

  thaw(index: number): void {
    signal(this.#frozen.get(index), "SIGCONT");
    this.#frozen.delete(index);
  }

  logs(): Promise<string[]> {
    const files = this.nodes.slice(0, BROKER_COUNT).map(({ brokerFolder }) => `${brokerFolder}/nats-server.log`);
    return Promise.all(files.map((file) => readFile(file, "utf8").catch((error) => String(error))));
  }

  /** Does nothing, because each broker exits with its node. */
  async [Symbol.asyncDispose](): Promise<void> {}

  /** Returns the broker's process ID, or undefined if it has no PID file. */
  async #readPid(index: number): Promise<number | undefined> {
    const text = await readFile(`${this.nodes[index]!.brokerFolder}/nats-server.pid`, "utf8").catch(() => "");
    return Number(text) || undefined;
  }
}

function signal(pid: number | undefined, signal: NodeJS.Signals): void {
  if (pid === undefined) return;
  try {
    process.kill(pid, signal);
  } catch (error) {
    // ESRCH means that the process has already exited.
    if (!(error instanceof Error && "code" in error && error.code === "ESRCH")) throw error;
  }
}
