/** Simulates separate machines with Linux network namespaces, connected by an isolated bridge. */
import { mkdirSync } from "node:fs";
import { shellCommand, wordsOf } from "./documents.ts";
import { natsServerFlags } from "./nats.ts";
import { type Program, runProgram, startProgram } from "./process.ts";
import { marmotCommand } from "./runtime.ts";
import { type TempFolder, tempFolder } from "./tmp.ts";

const CONNECTED_MS = 60_000;

/** One network namespace and its working directory. */
export class Machine {
  constructor(
    private readonly network: string,
    private readonly cable: string,
    private readonly exchange: string,
    readonly address: string,
    /** The working directory for commands. */
    readonly folder: string,
  ) {}

  /** Runs shell commands from the documentation, with `marmot` bound to the build under test. Returns their stdout. */
  async run(...lines: readonly string[]): Promise<string> {
    return await done([...inside(this.network), ...shellCommand(lines)], this.folder);
  }

  /** Starts a long-running `marmot` command and waits until it has connected to the broker. */
  async start(line: string): Promise<Program> {
    const words = [...wordsOf(line).slice(1), ...await natsServerFlags()];
    const marmot = await startProgram([...inside(this.network), ...marmotCommand(), ...words], { cwd: this.folder });
    await marmot.waitFor(/ connected broker=/, { timeoutMs: CONNECTED_MS });
    return marmot;
  }

  /** Takes the machine's link down. Packets are silently dropped in both directions. */
  async cutCable(): Promise<void> {
    await ip("-n", this.exchange, "link", "set", this.cable, "down");
  }

  async mendCable(): Promise<void> {
    await ip("-n", this.exchange, "link", "set", this.cable, "up");
  }
}

export class Machines implements AsyncDisposable {
  readonly all: Machine[] = [];
  readonly #networks: string[] = [];

  private constructor(private readonly folder: TempFolder) {}

  /** Checks whether network namespaces can be created. This requires root on Linux, and containers may forbid it. */
  static async areAllowed(): Promise<boolean> {
    const name = `marmot-${crypto.randomUUID()}`;
    const made = await runProgram(["ip", "netns", "add", name]).catch(() => undefined);
    if (made?.code !== 0) return false;
    const linked = await runProgram(["ip", "-n", name, "link", "add", "exchange", "type", "bridge"]);
    await ip("netns", "del", name);
    return linked.code === 0;
  }

  static async start(count: number): Promise<Machines> {
    const machines = new Machines(await tempFolder());
    try {
      await machines.#make(count);
    } catch (error) {
      await machines[Symbol.asyncDispose]();
      throw error;
    }
    return machines;
  }

  async #make(count: number): Promise<void> {
    const exchange = await this.#network("exchange");
    await ip("-n", exchange, "link", "add", "exchange", "type", "bridge");
    await ip("-n", exchange, "link", "set", "exchange", "up");
    for (let number = 1; number <= count; number++) {
      const [network, cable, address] = [await this.#network(String(number)), `cable${number}`, `10.77.0.${number}`];
      await ip("link", "add", "eth0", "netns", network, "type", "veth", "peer", "name", cable, "netns", exchange);
      await ip("-n", exchange, "link", "set", cable, "master", "exchange", "up");
      await ip("-n", network, "address", "add", `${address}/24`, "dev", "eth0");
      for (const device of ["lo", "eth0"]) await ip("-n", network, "link", "set", device, "up");
      const folder = this.folder.file(`machine-${number}`);
      mkdirSync(folder);
      this.all.push(new Machine(network, cable, exchange, address, folder));
    }
  }

  async #network(name: string): Promise<string> {
    const full = `marmot-${process.pid}-${name}`;
    await ip("netns", "add", full);
    this.#networks.push(full);
    return full;
  }

  async [Symbol.asyncDispose](): Promise<void> {
    for (const network of this.#networks) await ip("netns", "del", network);
    await this.folder[Symbol.asyncDispose]();
  }
}

function inside(network: string): string[] {
  return ["ip", "netns", "exec", network];
}

async function ip(...args: readonly string[]): Promise<void> {
  await done(["ip", ...args]);
}

async function done(command: readonly string[], cwd?: string): Promise<string> {
  const { code, stdout, stderr } = await runProgram(command, cwd === undefined ? {} : { cwd });
  if (code !== 0) throw new Error(`${command.join(" ")}: ${code}\n${stdout}\n${stderr}`);
  return stdout.trimEnd();
}
