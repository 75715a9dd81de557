/** Runs an application under `marmot serve` or beside a sidecar, on nodes that join by invitation and form the default cluster. */
import { join } from "node:path";
import process from "node:process";
import { DatabaseSync } from "node:sqlite";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { freePort } from "../../../tests/harness/nats.ts";
import { type Program, runProgram, startProgram } from "../../../tests/harness/process.ts";
import { tempFolder } from "../../../tests/harness/tmp.ts";
import type { System } from "../systems.ts";
import { type Site, waitUntilWritable } from "./clients.ts";

const STORAGE_APPLICATION = fileURLToPath(new URL("storage_application.ts", import.meta.url));
export const SCHEMA = "PRAGMA journal_mode = WAL; CREATE TABLE item(id INTEGER PRIMARY KEY AUTOINCREMENT)";
const BROKER_NODES = 3;
/** The nodes reconnect to their own brokers within this time, which can delay a request. */
const SWITCH_MS = 6_000;
export const WAIT = { timeoutMs: 1_200_000 };

/** One `marmot serve` process, with its broker and its application. */
export class ServedNode {
  process!: Program;

  constructor(
    readonly folder: string,
    readonly port: number,
    readonly applicationPort: number,
    private readonly command: readonly string[],
  ) {}

  async start(...flags: string[]): Promise<void> {
    const command = this.command.toSpliced(this.command.indexOf("--"), 0, ...flags);
    this.process = await startProgram(command, { cwd: this.folder });
    await this.process.waitFor(" connected ", WAIT);
  }
}

interface SiteOptions {
  readonly nodes: number;
  /** Uses `marmot run` without a proxy, so that visitors reach the application directly and write without the lease. */
  readonly isSidecar?: boolean;
  readonly databases?: readonly string[];
  readonly flags?: readonly string[];
  /** Returns the command of an application that accepts POST /issue. The default is storage_application.ts. */
  application?(port: number, folder: string): readonly string[];
  /** Fills the first node's directory before it starts. */
  prepare?(folder: string): void;
}

export class ServedSite implements Site, AsyncDisposable {
  readonly method = "POST";
  readonly nodes: ServedNode[] = [];
  private readonly resources = new AsyncDisposableStack();

  constructor(private readonly program: readonly string[], private readonly options: SiteOptions) {}

  get ports(): number[] {
    return this.nodes.map(({ port }) => port);
  }

  /** Adds nodes until there are `count`. Resolves once all of them accept writes. */
  async grow(count: number): Promise<void> {
    while (this.nodes.length < count) await this.addNode();
    if (count >= BROKER_NODES) {
      await this.nodes[0]!.process.waitFor("cluster formed", WAIT);
      await sleep(SWITCH_MS);
    }
    await waitUntilWritable(this);
  }

  private async addNode(): Promise<void> {
    const { databases = ["app.db"], flags = [], application = buildStorageCommand, prepare, isSidecar } = this.options;
    const folder = this.resources.use(await tempFolder()).path;
    const [port, target, broker] = [await freePort(), await freePort(), await freePort()];
    const proxy = isSidecar ? [] : [`--proxy=127.0.0.1:${port}`, `--proxy-target=http://127.0.0.1:${target}`];
    const node = new ServedNode(folder, isSidecar ? target : port, target, [
      ...[...this.program, isSidecar ? "run" : "serve", ...databases, ...flags, `--broker-addr=127.0.0.1:${broker}`],
      ...[...proxy, "--"],
      ...application(target, folder),
    ]);
    this.resources.defer(async () => void await node.process?.stop());
    if (this.nodes.length === 0) {
      for (const database of databases) {
        using db = new DatabaseSync(join(folder, database));
        db.exec(SCHEMA);
      }
      prepare?.(folder);
      await node.start();
    } else {
      await node.start("--join", await this.invite());
    }
    this.nodes.push(node);
  }

  private async invite(): Promise<string> {
    const command = [...this.program, "invite", join(this.nodes[0]!.folder, "app.db")];
    const { code, stdout, stderr } = await runProgram(command, WAIT);
    if (code !== 0) throw new Error(`Cannot create an invitation: ${stderr}`);
    return stdout.trim();
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.resources.disposeAsync();
  }
}

function buildStorageCommand(port: number): string[] {
  return [process.execPath, "run", "--quiet", "--allow-all", "--no-config", STORAGE_APPLICATION, String(port)];
}

/** Starts the first node and invites the others. */
export async function startSite({ name, program }: System, options: SiteOptions): Promise<ServedSite> {
  if (program === undefined) throw new Error(`Cannot measure ${name}: it has no serve command.`);
  const site = new ServedSite(program, options);
  try {
    await site.grow(options.nodes);
  } catch (error) {
    await site[Symbol.asyncDispose]();
    throw error;
  }
  return site;
}
