/** Runs Marmot and an application in one directory, with the programs of any platform. */
import assert from "node:assert/strict";
import { mkdirSync } from "node:fs";
import { join } from "node:path";
import { retry } from "../../../src/core/retry.ts";
import { systemClock } from "../../../src/runtime/system_runtime.ts";
import { type Program, runProgram, startProgram, withTimeout } from "../runner/process.ts";
import { freePort } from "../servers/nats.ts";

const POLL_INTERVAL_MS = 200;
const LOG_LINES = 25;

/** The programs of a platform. It is plain data, so that it can be passed to an emulated machine. */
export interface Platform {
  /** The words that start one of the platform's programs from the harness, such as "wine". */
  readonly launcher: readonly string[];
  readonly marmot: readonly string[];
  /** The command that runs application.ts. */
  readonly application: readonly string[];
  /** The command that runs scanner.ts. Only Windows has one. */
  readonly scanner?: readonly string[];
}

export class Machine implements AsyncDisposable {
  private readonly programs: Program[] = [];
  private node: Program | undefined;
  private nodeArguments: readonly string[] = [];
  private application: { readonly program: Program; readonly port: number } | undefined;

  /** @param timeoutMs the limit of each wait, which only detects a hang */
  constructor(readonly folder: string, readonly platform: Platform, private readonly timeoutMs: number) {
    mkdirSync(this.file("uploads"), { recursive: true });
  }

  file(name: string): string {
    return join(this.folder, name);
  }

  /** The last lines of `output`. */
  get log(): string {
    return this.output.split("\n").slice(-LOG_LINES).join("\n");
  }

  /** Everything that the programs have printed. */
  get output(): string {
    return this.programs.map(({ output }) => output).join("");
  }

  /** Starts a program, which is killed with the machine at the latest. */
  async launch(command: readonly string[]): Promise<Program> {
    const program = await startProgram([...this.platform.launcher, ...command], { cwd: this.folder });
    this.programs.push(program);
    return program;
  }

  /** Starts the node, by default with its previous arguments, and waits until it has connected. */
  async start(args: readonly string[] = this.nodeArguments): Promise<void> {
    this.nodeArguments = args;
    this.node = await this.launch([...this.platform.marmot, ...args]);
    await this.node.waitFor(/ connected\b/, { timeoutMs: this.timeoutMs });
  }

  /** Sends a signal to a program, by default the node, and returns its exit code and output. */
  async stop(signal: "SIGINT" | "SIGKILL", program = this.node!): Promise<{ code: number | null; output: string }> {
    program.signal(signal);
    const { code } = await withTimeout(this.timeoutMs, program.exited, () => `${signal} did not end the program`);
    return { code, output: program.output };
  }

  /** Runs Marmot until it exits. */
  tryRun(...args: readonly string[]): ReturnType<typeof runProgram> {
    const { platform: { launcher, marmot }, folder, timeoutMs } = this;
    return runProgram([...launcher, ...marmot, ...args], { cwd: folder, timeoutMs });
  }

  /** Runs a command on the database, and returns its output. It must succeed. */
  async run(command: string, ...args: readonly string[]): Promise<string> {
    const { code, stdout, stderr } = await this.tryRun(command, "app.db", ...args);
    assert.equal(code, 0, `marmot ${command} exited with ${code}:\n${stdout}${stderr}`);
    return stdout;
  }

  /** Runs statements in the application, which keeps its connection open, and returns the rows of the last one. */
  async query(...statements: readonly string[]): Promise<unknown[][]> {
    if (this.application === undefined) {
      const port = await freePort();
      this.application = { port, program: await this.launch([...this.platform.application, String(port)]) };
      await this.eventually(() => this.post(port, "/", []));
    }
    return await this.post(this.application.port, "/", statements);
  }

  async write(...statements: readonly string[]): Promise<void> {
    await this.query("BEGIN IMMEDIATE", ...statements, "COMMIT");
  }

  async closeApplication(): Promise<void> {
    if (this.application !== undefined) await this.stop("SIGKILL", this.application.program);
    this.application = undefined;
  }

  /** Sends statements to application.ts, or to a proxy in front of it. Without any, it leaves the database closed. */
  async post(port: number, path: string, statements: readonly string[]): Promise<unknown[][]> {
    const response = await fetch(`http://127.0.0.1:${port}${path}`, {
      method: "POST",
      headers: { connection: "close" },
      body: statements.length === 0 ? "" : JSON.stringify(statements),
      signal: AbortSignal.timeout(this.timeoutMs),
    });
    const body = await response.text();
    assert.equal(response.status, 200, `${statements.join("; ")}: ${response.status} ${body}`);
    return JSON.parse(body);
  }

  /** Repeats a check until it no longer throws. */
  eventually<T>(check: () => T | Promise<T>): Promise<T> {
    const deadline = systemClock.now() + this.timeoutMs;
    return retry(check, () => systemClock.now() < deadline ? POLL_INTERVAL_MS : undefined, systemClock);
  }

  async [Symbol.asyncDispose](): Promise<void> {
    for (const program of this.programs.toReversed()) await this.stop("SIGKILL", program);
  }
}
