/** Runs three default sidecars on an existing database, and lets a scenario start, restart and command each of them. */
import { mkdir } from "node:fs/promises";
import { dirname } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { freePort } from "../../../tests/harness/servers/nats.ts";
import { type Program, runProgram, startProgram } from "../../../tests/harness/runner/process.ts";
import type { TempFolder } from "../../../tests/harness/runner/tmp.ts";
import { Application } from "../application.ts";
import { Database, Node, NodeGroup } from "../cluster.ts";
import { invite } from "../default_cluster.ts";
import { listProcessTree, readMemoryUsage } from "../processes.ts";
import type { System } from "../systems.ts";

const NODE_NAMES = ["a", "b", "c"];
const CONNECTED = " connected broker=";
/** The timeout for one step, long enough for gigabytes on a slow disk. */
export const WAIT = { timeoutMs: 3_600_000 } as const;
const MS_PER_SECOND = 1_000;
const POLL_INTERVAL_S = 0.05;
const MEMORY_POLL_MS = 100;

export interface StepUsage {
  readonly seconds: number;
  /** The highest private memory of any node with its broker, in MB. */
  readonly memory: number;
}

export class BlogCluster extends NodeGroup {
  /** The processes by the index of their node. Unlike `nodes`, it includes one that is still starting. */
  private readonly programs: Program[] = [];
  private readonly addresses: string[] = [];

  constructor(system: System, private readonly files: TempFolder, private readonly members: Node[] = []) {
    super(system, members, files);
  }

  /** Returns the path of a node's database, after creating its directory. */
  async locate(index: number): Promise<string> {
    const path = this.files.file(NODE_NAMES[index]!, "blog.db");
    await mkdir(dirname(path), { recursive: true });
    return path;
  }

  /** Prepares the next node. The returned function starts it and waits until it is connected; `attach` follows that. */
  async prepareNode(flags: readonly string[] = []): Promise<{ start(): Promise<void>; attach(): Promise<void> }> {
    const [index, program] = [this.members.length, this.system.program!];
    const path = await this.locate(index);
    const address = this.addresses[index] = `127.0.0.1:${await freePort()}`;
    const command = [...program, "--db-path", path, "--broker-addr", address, ...flags];
    if (index > 0) command.push("--join", await invite(program, await this.locate(0), this.addresses[0]!));
    return {
      start: async () => void await (this.programs[index] = await startProgram(command)).waitFor(CONNECTED, WAIT),
      attach: async () => {
        const node = new Node(
          await Database.create(path, ""),
          await Application.start(path),
          NODE_NAMES[index]!,
          command,
        );
        node.process = this.programs[index];
        this.members.push(node);
      },
    };
  }

  /** Starts a node that has been stopped, and waits for a line in its log. */
  async startAgain(index: number, flags: readonly string[], line = CONNECTED): Promise<void> {
    const node = this.node(index);
    node.flags = flags;
    await (this.programs[index] = await node.spawn()).waitFor(line, WAIT);
  }

  /** Runs a command on the first node's database, and returns its output. */
  runMarmot(name: string, ...args: readonly string[]): Promise<string> {
    return runChecked([...this.system.program!, name, "--db-path", this.node(0).database.path, ...args]);
  }

  /** Waits until a query returns `value` on every node. */
  async waitForValue(sql: string, value: unknown): Promise<void> {
    for (const { name, reader } of this.nodes) {
      const at = await reader.waitForRow(sql, [value], POLL_INTERVAL_S, WAIT.timeoutMs / MS_PER_SECOND);
      if (at === null) throw new Error(`Timed out waiting for ${value} on node ${name}: ${sql}`);
    }
  }

  async measure(step: () => Promise<unknown>): Promise<StepUsage> {
    const running = measureSeconds(step);
    for (let memory = 0;;) {
      const seconds = await Promise.race([running, sleep(MEMORY_POLL_MS)]);
      memory = Math.max(memory, ...await Promise.all(this.programs.map(({ pid }) => readPrivateMegabytes(pid))));
      if (seconds !== undefined) return { seconds, memory };
    }
  }

  /** Includes a node that is still starting, but none that `stopNodes` has stopped. */
  protected listRunningPids(): number[] {
    const isRunning = (index: number) => index >= this.members.length || this.node(index).process !== undefined;
    return this.programs.filter((_, index) => isRunning(index)).map(({ pid }) => pid);
  }

  protected override async stopBrokers(): Promise<void> {
    await Promise.all(this.programs.map((program) => program.stop()));
  }
}

export async function measureSeconds(action: () => Promise<unknown>): Promise<number> {
  const started = performance.now();
  await action();
  return (performance.now() - started) / MS_PER_SECOND;
}

/** Runs a command and returns its output. Rejects if it fails. */
export async function runChecked(command: readonly string[]): Promise<string> {
  const { code, stdout, stderr } = await runProgram(command, WAIT);
  if (code !== 0) throw new Error(`${command.slice(0, 2).join(" ")} failed: ${stderr}${stdout}`);
  return stdout;
}

/** Returns 0 if a process or thread of the tree has just ended. */
async function readPrivateMegabytes(pid: number): Promise<number> {
  try {
    const usages = await Promise.all((await listProcessTree(pid)).map(readMemoryUsage));
    return usages.reduce((sum, { anonymous }) => sum + (anonymous || 0), 0);
  } catch (error) {
    if (["ENOENT", "ESRCH"].includes((error as { code?: string }).code ?? "")) return 0;
    throw error;
  }
}
