/**
 * Checks that a Marmot executable works on this machine: two nodes join, exchange rows and restore a backup. They
 * listen only on loopback, and their temporary files are removed. The build runs this check, and so can you, with Deno,
 * Bun or Node.js 24:
 *
 *     deno run -A packaging/check.mjs ./marmot
 *
 * The arguments are the command that starts Marmot. This file is part of the archive, so it imports no other.
 */
import { spawn } from "node:child_process";
import { existsSync, mkdirSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";
import process from "node:process";
import { DatabaseSync } from "node:sqlite";
import { setTimeout as sleep } from "node:timers/promises";

/** Each step takes about a second on an idle machine. */
const STEP_TIMEOUT_MS = 180_000;
const STOP_TIMEOUT_MS = 30_000;
/** Commands have shorter time limits of their own, which a busy machine can exceed. */
const COMMAND_ATTEMPTS = 3;
const POLL_INTERVAL_MS = 50;
/** No system assigns these ports to outgoing connections, so a free one stays free until a node listens on it. */
const PORTS = { first: 10_000, count: 5_000 };
/** These would configure the nodes, or make an executable that is built on Bun run scripts. */
const OMITTED_VARIABLES = /^(MARMOT_.*|NOTIFY_SOCKET|BUN_BE_BUN)$/;
const SHOWN_LINES = 15;
const ROWS = "before the join, from the first node, from the second node";

/** A running Marmot process. */
class Child {
  stdout = "";
  /** Both streams, in the order of their arrival. */
  output = "";
  /** The exit code, the signal or the reason why it could not start. Undefined while it runs. */
  ending;

  constructor(title, [program, ...args], options) {
    this.title = title;
    this.process = spawn(program, args, { ...options, stdio: ["ignore", "pipe", "pipe"], windowsHide: true });
    this.process.stdout.setEncoding("utf8").on("data", (text) => this.stdout += text);
    for (const stream of [this.process.stdout, this.process.stderr.setEncoding("utf8")]) {
      stream.on("data", (text) => this.output += text);
    }
    this.process.on("error", (error) => this.ending ??= error.message);
    this.process.on("close", (code, signal) => this.ending ??= signal ?? code);
  }

  describeEnding() {
    return `${this.title} ended with ${typeof this.ending === "number" ? "exit code " : ""}${this.ending}`;
  }

  async stop() {
    for (const signal of ["SIGTERM", "SIGKILL"]) {
      if (this.ending === undefined) this.process.kill(signal);
      const deadline = performance.now() + STOP_TIMEOUT_MS;
      while (this.ending === undefined && performance.now() < deadline) await sleep(POLL_INTERVAL_MS);
    }
  }
}

/** The processes and files of one check. */
class Trial {
  folder = mkdtempSync(join(tmpdir(), "marmot-check-"));
  cache = createCache(this.folder);
  children = [];
  /** The children that must keep running. */
  nodes = [];
  nextPort = Math.floor(Math.random() * PORTS.count);

  constructor(command, signal) {
    // The children have another working directory.
    this.command = command.map((word) => /[\\/]/.test(word) && existsSync(word) ? resolve(word) : word);
    this.signal = signal;
  }

  start(title, args) {
    const inherited = Object.entries(process.env).filter(([name]) => !OMITTED_VARIABLES.test(name));
    const env = { ...Object.fromEntries(inherited), XDG_CACHE_HOME: this.cache };
    const child = new Child(title, [...this.command, ...args], { cwd: this.folder, env });
    this.children.push(child);
    return child;
  }

  /** @param goal completes "while waiting for …" */
  async waitFor(goal, condition) {
    const deadline = performance.now() + STEP_TIMEOUT_MS;
    while (!condition()) {
      this.signal.throwIfAborted();
      const ended = this.nodes.find(({ ending }) => ending !== undefined);
      if (ended !== undefined) throw new Error(ended.describeEnding());
      if (performance.now() > deadline) throw new Error(`it timed out while waiting for ${goal}`);
      await sleep(POLL_INTERVAL_MS);
    }
  }

  /** Runs a command, and returns its output. */
  async run(...args) {
    for (let attempt = 1;; attempt++) {
      const child = this.start(`marmot ${args[0]}`, args);
      await this.waitFor(child.title, () => child.ending !== undefined);
      if (child.ending !== 0 && attempt === COMMAND_ATTEMPTS) throw new Error(child.describeEnding());
      this.children.pop();
      if (child.ending === 0) return child.stdout;
    }
  }

  async startNode(name, ...args) {
    const gateway = await this.findAddress();
    const node = this.start(`the ${name} node`, [
      `${name}.db`,
      "--broker-addr",
      gateway,
      "--advertise-addr",
      gateway,
      ...args,
    ]);
    this.nodes.push(node);
    await this.waitFor(`${node.title} to connect`, () => node.output.includes(" connected broker="));
  }

  async stopNodes() {
    // The first node has the broker, which the second needs in order to stop promptly.
    for (const node of this.nodes.splice(0).reverse()) await node.stop();
  }

  async findAddress() {
    for (let tries = 0; tries < PORTS.count; tries++) {
      const port = PORTS.first + this.nextPort++ % PORTS.count;
      const isFree = await new Promise((answer) => {
        const server = createServer().once("error", () => answer(false));
        server.listen(port, "127.0.0.1", () => server.close(() => answer(true)));
      });
      if (isFree) return `127.0.0.1:${port}`;
    }
    throw new Error("no port is free on 127.0.0.1");
  }

  /** Runs one statement as an application would, and returns its rows. */
  query(name, sql) {
    const db = new DatabaseSync(join(this.folder, `${name}.db`));
    try {
      db.exec(`PRAGMA busy_timeout = ${STEP_TIMEOUT_MS}`);
      return db.prepare(sql).all();
    } finally {
      db.close();
    }
  }

  readRows(name) {
    return this.query(name, "SELECT body FROM notes ORDER BY body").map(({ body }) => body).join(", ");
  }

  describeOutput() {
    return this.children.map(({ title, output }) => {
      const lines = output.trim().split("\n").slice(-SHOWN_LINES);
      return `\nThe last output of ${title}:\n${lines.map((line) => `  ${line}`).join("\n")}`;
    }).join("");
  }

  async close() {
    for (const child of this.children.toReversed()) await child.stop();
    // Windows releases the files of a process shortly after its end.
    for (const path of [this.cache, this.folder]) rmSync(path, { recursive: true, force: true, maxRetries: 20 });
  }
}

/** Marmot runs nats-server from its cache. That is in the working directory if possible, because /tmp can be noexec. */
function createCache(fallback) {
  try {
    return mkdtempSync(resolve(".marmot-check-"));
  } catch {
    return join(fallback, "cache");
  }
}

async function replicateAndRestore(trial) {
  trial.query("first", "CREATE TABLE notes(body TEXT PRIMARY KEY)");
  trial.query("first", "INSERT INTO notes VALUES ('before the join')");
  mkdirSync(join(trial.folder, "store"));
  await trial.startNode("first", "--wal", "--store", "store", "--listen", await trial.findAddress());
  writeFileSync(join(trial.folder, "invitation"), await trial.run("invite", "first.db"), { mode: 0o600 });
  await trial.startNode("second", "--wal", "--join", "invitation");

  const names = ["first", "second"];
  for (const name of names) trial.query(name, `INSERT INTO notes VALUES ('from the ${name} node')`);
  await trial.waitFor("both nodes to have all rows", () => names.every((name) => trial.readRows(name) === ROWS));

  await trial.run("snapshot", "first.db");
  await trial.stopNodes();
  await trial.run("restore", "--store", "store", "--to", "restored.db");
  const restored = trial.readRows("restored");
  if (restored !== ROWS) throw new Error(`the restored backup has the rows "${restored}" instead of "${ROWS}"`);
}

async function main(command) {
  if (command.length === 0) {
    process.stderr.write("Usage: check.mjs MARMOT, where MARMOT is the path of the executable\n");
    return 2;
  }
  const interruption = new AbortController();
  for (const name of ["SIGINT", ...process.platform === "win32" ? [] : ["SIGTERM"]]) {
    process.on(name, () => interruption.abort(new Error("it was interrupted")));
  }
  const trial = new Trial(command, interruption.signal);
  try {
    await replicateAndRestore(trial);
    process.stdout.write("The check passed: two nodes joined, exchanged rows and restored a backup.\n");
    return 0;
  } catch (error) {
    process.stderr.write(`The check failed: ${error.message}.${trial.describeOutput()}\n`);
    return 1;
  } finally {
    await trial.close();
  }
}

process.exit(await main(process.argv.slice(2)));
