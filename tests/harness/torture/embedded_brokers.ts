/** Injects faults into the embedded brokers that the first three nodes run in an automatically formed cluster. */
import { readFile } from "node:fs/promises";
import process from "node:process";
import { BROKERS, type HurtBrokers } from "./brokers.ts";
import type { TortureNode } from "./node.ts";

export class OwnBrokers implements HurtBrokers {
  readonly routes = [];
  readonly #frozen = new Map<number, number>();

  constructor(private readonly nodes: readonly TortureNode[]) {}

  async kill(place: number): Promise<void> {
    signal(await this.#pidOf(place), "SIGKILL");
  }

  /** Does nothing, because Marmot restarts its own broker. */
  restart(): Promise<void> {
    return Promise.resolve();
  }

  async freeze(place: number): Promise<void> {
    const pid = await this.#pidOf(place);
    signal(pid, "SIGSTOP");
    if (pid !== undefined) this.#frozen.set(place, pid);
  }

  thaw(place: number): void {
    signal(this.#frozen.get(place), "SIGCONT");
    this.#frozen.delete(place);
  }

  logs(): Promise<string[]> {
    const files = this.nodes.slice(0, BROKERS).map(({ brokerFolder }) => `${brokerFolder}/nats-server.log`);
    return Promise.all(files.map((file) => readFile(file, "utf8").catch((error) => String(error))));
  }

  /** Does nothing, because each broker exits with its node. */
  async [Symbol.asyncDispose](): Promise<void> {}

  /** Returns the broker's process ID, or undefined if it has no PID file. */
  async #pidOf(place: number): Promise<number | undefined> {
    const text = await readFile(`${this.nodes[place]!.brokerFolder}/nats-server.pid`, "utf8").catch(() => "");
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
