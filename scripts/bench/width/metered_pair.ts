/** Runs two sidecars on a new database, and measures the CPU time of steps, including their commands. */
import process from "node:process";
import { setTimeout as sleep } from "node:timers/promises";
import { sum } from "../../../src/core/numbers.ts";
import { tempFolder } from "../../../tests/harness/runner/tmp.ts";
import { Database } from "../cluster.ts";
import { BlogCluster } from "../large/blog_cluster.ts";
import { listProcessTree, readChildCpuSeconds, readCpuSeconds } from "../processes.ts";
import type { System } from "../systems.ts";

/** Nodes use less than this between two polls once they have finished a step's background work. */
const QUIET_CPU_SECONDS = 0.05;
const QUIET_POLL_INTERVAL_MS = 500;
const MAX_QUIET_POLLS = 40;

export interface StepCost {
  /** The CPU time of both nodes, their broker and the step's commands. */
  readonly cpuSeconds: number;
  /** See `StepUsage`. It is 0 if no node runs. */
  readonly memory: number;
}

export class MeteredPair extends BlogCluster {
  /** The costs by the names of their steps. */
  readonly costs = new Map<string, StepCost>();

  static async create(system: System): Promise<MeteredPair> {
    if (system.program === undefined) throw new Error(`Cannot measure ${system.name}: it has no embedded broker.`);
    return new MeteredPair(system, await tempFolder());
  }

  /** Creates the first node's database. */
  async createDatabase(sql: string): Promise<void> {
    await using _database = await Database.create(await this.locate(0), sql);
  }

  /** Starts the next node. With a name, that is measured as a step. */
  async addNode(flags: readonly string[] = [], step?: string): Promise<void> {
    const { start, attach } = await this.prepareNode(flags);
    await (step === undefined ? start() : this.measureStep(step, start));
    await attach();
  }

  /** Writes on the first node, and waits until `check` returns `value` on both. */
  async replicate(sql: string, check: string, value: unknown): Promise<void> {
    await this.node(0).app.script(sql);
    await this.waitForValue(check, value);
  }

  /** Includes the work that the nodes do in the background afterwards. The step must not stop a node. */
  async measureStep(name: string, step: () => Promise<unknown>): Promise<void> {
    const before = await this.readCpuSecondsWhenQuiet();
    const { memory } = await this.measure(step);
    this.costs.set(name, { cpuSeconds: await this.readCpuSecondsWhenQuiet() - before, memory });
  }

  private async readCpuSecondsWhenQuiet(): Promise<number> {
    let previous = await this.readTotalCpuSeconds();
    for (let poll = 0; poll < MAX_QUIET_POLLS; poll++) {
      await sleep(QUIET_POLL_INTERVAL_MS);
      const current = await this.readTotalCpuSeconds();
      if (current - previous < QUIET_CPU_SECONDS) return current;
      previous = current;
    }
    throw new Error("Cannot measure a step: the nodes keep working in the background.");
  }

  private async readTotalCpuSeconds(): Promise<number> {
    const pids = (await Promise.all(this.listRunningPids().map(listProcessTree))).flat();
    return sum([await readChildCpuSeconds(process.pid), ...await Promise.all(pids.map(readCpuSeconds))]);
  }
}
