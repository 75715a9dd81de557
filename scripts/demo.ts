/**
 * Demonstrates Marmot in one terminal. Three nodes form a cluster while applications write to all of them. The first
 * node is killed and restarted, and all databases converge.
 *
 *     deno task demo
 *
 * The nodes listen only on the loopback interface. Their files are in a temporary directory that is removed on exit,
 * including after Ctrl-C.
 */
import process, { env } from "node:process";
import { DatabaseSync } from "node:sqlite";
import { setTimeout as sleep } from "node:timers/promises";
import { freePort } from "../tests/harness/nats.ts";
import { type Program, runProgram, startProgram } from "../tests/harness/process.ts";
import { marmotCommand } from "../tests/harness/runtime.ts";
import { type TempFolder, tempFolder } from "../tests/harness/tmp.ts";
import { ensureNatsServer } from "./nats_server.ts";

const WRITE_INTERVAL_MS = 20;
const PROGRESS_INTERVAL_MS = 1_000;
const POLL_INTERVAL_MS = 50;
/** The timeout is generous to allow for slow machines. */
const TIMEOUT_MS = 300_000;
const EXIT_INTERRUPTED = 130;
const BUSY_TIMEOUT_MS = 10_000;

const started = performance.now();
const print = (line: string) => void process.stdout.write(`${line}\n`);
const log = (line: string) => print(`${((performance.now() - started) / 1_000).toFixed(1).padStart(6)} s  ${line}`);

/** Simulates one machine with a database, an application and a Marmot process. */
class DemoNode {
  #marmot: Program | undefined;
  #app: DatabaseSync | undefined;
  #written = 0;

  constructor(readonly number: number, readonly path: string, private readonly flags: readonly string[]) {}

  async start(...extraFlags: string[]): Promise<void> {
    this.#marmot = await startProgram([...marmotCommand(), "--db-path", this.path, ...this.flags, ...extraFlags]);
    await this.waitForLog(/ connected broker=/);
    this.#app ??= new DatabaseSync(this.path, { timeout: BUSY_TIMEOUT_MS });
  }

  async waitForLog(line: string | RegExp): Promise<void> {
    await this.#marmot!.waitFor(line, { timeoutMs: TIMEOUT_MS });
  }

  async kill(): Promise<void> {
    await this.#marmot!.kill();
  }

  async stop(): Promise<void> {
    this.#app?.close();
    this.#app = undefined;
    await this.#marmot?.stop();
  }

  /** Inserts a row with plain SQLite, as an application that is unaware of Marmot would. */
  write(): void {
    if (this.#app === undefined) return;
    const body = `row ${++this.#written} of node ${this.number}`;
    this.#app.prepare("INSERT INTO note(id, body) VALUES (?, ?)").run(crypto.randomUUID(), body);
  }

  get rows(): number {
    return Number(this.#app?.prepare("SELECT count(*) AS rows FROM note").get()?.rows ?? 0);
  }

  get contents(): string {
    return JSON.stringify(this.#app?.prepare("SELECT * FROM note ORDER BY id").all());
  }

  /** Counts the rows in this database that the given node wrote. */
  countRowsFrom({ number }: DemoNode): number {
    const found = this.#app!.prepare("SELECT count(*) AS rows FROM note WHERE body LIKE ?").get(`% of node ${number}`);
    return Number(found?.rows);
  }
}

async function until(check: () => boolean): Promise<void> {
  while (!check()) await sleep(POLL_INTERVAL_MS);
}

async function startFirst(folder: TempFolder, flags: readonly string[]): Promise<DemoNode> {
  const path = folder.file("1.db");
  const db = new DatabaseSync(path);
  db.exec("PRAGMA journal_mode = WAL; CREATE TABLE note(id TEXT PRIMARY KEY, body TEXT)");
  db.close();
  const node = new DemoNode(1, path, [...flags, "--listen", `127.0.0.1:${await freePort()}`]);
  nodes.push(node);
  await node.start();
  log("Node 1 is running with an empty table.");
  return node;
}

async function join(folder: TempFolder, flags: readonly string[], gatewayAddress: string): Promise<DemoNode> {
  const [first, number] = [nodes[0]!, nodes.length + 1];
  const invite = [
    ...marmotCommand(),
    "invite",
    first.path,
    "--address",
    gatewayAddress,
    "--broker-addr",
    gatewayAddress,
  ];
  const { code, stdout, stderr } = await runProgram(invite, { timeoutMs: TIMEOUT_MS });
  if (code !== 0) throw new Error(stderr);
  const node = new DemoNode(number, folder.file(`${number}.db`), [
    ...flags,
    ...["--broker-addr", `127.0.0.1:${await freePort()}`],
  ]);
  nodes.push(node);
  await node.start("--join", stdout.trim());
  log(`Node ${number} has joined with an invitation and copied the database.`);
  return node;
}

async function runDemo(folder: TempFolder): Promise<void> {
  const flags = ["--nats-server", (await ensureNatsServer(env.MARMOT_NATS_SERVER, print)).path];
  const first = await startFirst(folder, flags);
  const writeTimer = setInterval(() => nodes.forEach((node) => node.write()), WRITE_INTERVAL_MS);
  const gatewayAddress = `127.0.0.1:${await freePort()}`;
  const second = await join(folder, flags, gatewayAddress);
  const third = await join(folder, flags, gatewayAddress);
  const progressTimer = setInterval(
    () => log(nodes.map(({ number, rows }) => `node ${number}: ${rows} rows`).join("   ")),
    PROGRESS_INTERVAL_MS,
  );
  log("Applications are writing to all three databases. Forming a cluster that tolerates the loss of one node…");
  await first.waitForLog("cluster formed");
  log("The cluster is ready.");
  await first.kill();
  log("KILLED: Marmot and the broker on node 1 (kill -9). Its application keeps writing.");
  const written = second.countRowsFrom(second);
  await until(() => third.countRowsFrom(second) > written);
  log("Nodes 2 and 3 continue to replicate without node 1.");
  await sleep(2 * PROGRESS_INTERVAL_MS);
  log("Restarting node 1.");
  await first.start();
  clearInterval(writeTimer);
  await until(() => new Set(nodes.map(({ contents }) => contents)).size === 1);
  clearInterval(progressTimer);
  log(`All three databases are identical: ${first.rows} rows.`);
}

const nodes: DemoNode[] = [];
const folder = await tempFolder();
let isShuttingDown = false;

async function shutDown(code: number): Promise<void> {
  if (isShuttingDown) return;
  isShuttingDown = true;
  await Promise.all(nodes.map((node) => node.stop()));
  await folder[Symbol.asyncDispose]();
  process.exit(code);
}

for (const signal of ["SIGINT", "SIGTERM"] as const) process.on(signal, () => void shutDown(EXIT_INTERRUPTED));
print(`Starting three nodes, each with its own database, in ${folder.path}. Press Ctrl-C to stop and clean up.\n`);
try {
  await runDemo(folder);
  print("\nThe demo is complete. See README.md to get started with your own database.");
  await shutDown(0);
} catch (error) {
  // Errors during shutdown are expected and not worth reporting.
  if (!isShuttingDown) print(error instanceof Error ? error.message : String(error));
  await shutDown(1);
}
