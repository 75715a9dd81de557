/** Starts child processes for tests, records their output, and kills any that remain when the test process exits. */
import { type ChildProcess, spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync, readdirSync, readFileSync } from "node:fs";
import process from "node:process";
import { BACKUP_STOP_TIMEOUT_MS } from "../../../src/core/defaults.ts";

/**
 * The default timeout for waits. It is generous because installing triggers on 500 tables is slow on a busy machine.
 */
export const WAIT_TIMEOUT_MS = 100_000;
const STOP_TIMEOUT_MS = 10_000;
/** Marmot takes an earlier signal for a duplicate of the first. */
const SECOND_SIGNAL_DELAY_MS = 520;
const RUN_TIMEOUT_MS = 60_000;

/**
 * Variables that are removed from a child's environment. Marmot rejects unknown MARMOT_ variables, and a compiled
 * executable must use the nats-server that it includes.
 */
const TEST_ONLY_ENV = {
  MARMOT_REQUIRE_ALL: undefined,
  MARMOT_TEST_SKIPS: undefined,
  MARMOT_PROGRAM: undefined,
  MARMOT_NATS_SERVER: undefined,
};

/** The words that run a command in a mount namespace whose /proc has only the link that Deno needs to start. */
export const WITHOUT_PROC: readonly string[] = [
  ...["unshare", "--mount", "--map-root-user"],
  ...["sh", "-c", 'mount -t tmpfs none /proc && mkdir /proc/self && ln -s "$1" /proc/self/exe && exec "$@"', "sh"],
];

export interface ProgramOptions {
  readonly cwd?: string;
  /** Overrides for the inherited environment. An undefined value removes the variable. */
  readonly env?: Record<string, string | undefined>;
}

export interface Exit {
  /** The exit code, or null if a signal terminated the process. */
  readonly code: number | null;
  readonly signal: string | null;
}

export interface Program extends AsyncDisposable {
  readonly pid: number;
  /** The output so far. */
  readonly stdout: string;
  readonly stderr: string;
  /** Both stdout and stderr, in order of arrival. */
  readonly output: string;
  readonly exited: Promise<Exit>;
  /** Waits until `output`, from offset `from`, matches. Rejects with the output on timeout or if the process exits. */
  waitFor(pattern: RegExp | string, options?: { timeoutMs?: number; from?: number }): Promise<RegExpExecArray>;
  /** Writes to stdin and closes it. */
  write(input: string): void;
  signal(signal: NodeJS.Signals): void;
  /** Suspends the process with SIGSTOP. Send SIGCONT to resume it. */
  freeze(): void;
  /** Sends SIGTERM, followed by SIGKILL after 10 seconds, and waits for the exit. */
  stop(): Promise<Exit>;
  /** Sends SIGKILL and waits for the exit. */
  kill(): Promise<Exit>;
}

const running = new Set<ChildProcess>();
process.on("exit", () => {
  for (const child of running) child.kill("SIGKILL");
});

/** Starts `command`, whose first element is the executable. Rejects if it cannot be spawned. */
export async function startProgram(command: readonly string[], options: ProgramOptions = {}): Promise<Program> {
  const [file = "", ...args] = command;
  const env = { ...process.env, ...TEST_ONLY_ENV, ...options.env };
  const child = spawn(file, args, { cwd: options.cwd, env, stdio: "pipe" });
  await once(child, "spawn");
  return new RunningProgram(child, command.join(" "));
}

export interface ProgramResult extends Exit {
  readonly stdout: string;
  readonly stderr: string;
}

/** Runs a command to completion. Rejects if it cannot be spawned or times out, but not on a nonzero exit code. */
export async function runProgram(
  command: readonly string[],
  options: ProgramOptions & { input?: string; timeoutMs?: number } = {},
): Promise<ProgramResult> {
  await using program = await startProgram(command, options);
  program.write(options.input ?? "");
  const timeoutMs = options.timeoutMs ?? RUN_TIMEOUT_MS;
  const exit = await withTimeout(
    timeoutMs,
    program.exited,
    () => `${command.join(" ")} did not exit:\n${program.output}`,
  );
  return { ...exit, stdout: program.stdout, stderr: program.stderr };
}

class RunningProgram implements Program {
  readonly pid: number;
  readonly exited: Promise<Exit>;
  stdout = "";
  stderr = "";
  output = "";
  #hasExited = false;
  #listeners = new Set<() => void>();

  constructor(private readonly child: ChildProcess, private readonly title: string) {
    this.pid = child.pid ?? 0;
    running.add(child);
    child.stdin?.on("error", () => {/* The process exited without reading all of its input. */});
    child.stdout?.setEncoding("utf8").on("data", (text: string) => this.#appendOutput("stdout", text));
    child.stderr?.setEncoding("utf8").on("data", (text: string) => this.#appendOutput("stderr", text));
    this.exited = new Promise((resolve) => {
      child.once("close", (code, signal) => {
        running.delete(child);
        this.#hasExited = true;
        resolve({ code, signal });
        this.#notifyListeners();
      });
    });
  }

  waitFor(
    pattern: RegExp | string,
    options: { timeoutMs?: number; from?: number } = {},
  ): Promise<RegExpExecArray> {
    const regex = typeof pattern === "string" ? new RegExp(pattern.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&")) : pattern;
    const match = new Promise<RegExpExecArray>((resolve, reject) => {
      const check = () => {
        const found = regex.exec(this.output.slice(options.from ?? 0));
        if (found === null && !this.#hasExited) return;
        this.#listeners.delete(check);
        if (found !== null) resolve(found);
        else reject(new Error(`${this.title} exited before printing ${regex}:\n${this.output}`));
      };
      this.#listeners.add(check);
      check();
    });
    const failure = () => `${this.title} did not print ${regex}:\n${this.output}`;
    return withTimeout(options.timeoutMs ?? WAIT_TIMEOUT_MS, match, failure);
  }

  write(input: string): void {
    this.child.stdin?.end(input);
  }

  signal(signal: NodeJS.Signals): void {
    // Avoid child.kill(). After one call, Deno sends no further signals and does not notice the exit.
    if (!this.#hasExited) signalProcess(this.pid, signal);
  }

  freeze(): void {
    if (!this.#hasExited) freezeProcess(this.pid);
  }

  async stop(): Promise<Exit> {
    this.signal("SIGTERM");
    void this.#skipGracePeriod();
    const backupMs = this.child.spawnargs.some((word) => word.includes("--store")) ? BACKUP_STOP_TIMEOUT_MS : 0;
    const timer = setTimeout(() => this.signal("SIGKILL"), STOP_TIMEOUT_MS + backupMs);
    try {
      return await this.exited;
    } finally {
      clearTimeout(timer);
    }
  }

  async kill(): Promise<Exit> {
    this.signal("SIGKILL");
    return await this.exited;
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.stop();
  }

  /** A node with pending changes would wait for its broker, which the test may have stopped. */
  async #skipGracePeriod(): Promise<void> {
    const waits = this.waitFor("another signal ends the wait", { from: this.output.length });
    if (!await waits.then(() => true, () => false)) return;
    const timer = setTimeout(() => this.signal("SIGTERM"), SECOND_SIGNAL_DELAY_MS);
    await this.exited;
    clearTimeout(timer);
  }

  #appendOutput(stream: "stdout" | "stderr", text: string): void {
    this[stream] += text;
    this.output += text;
    this.#notifyListeners();
  }

  #notifyListeners(): void {
    for (const listener of [...this.#listeners]) listener();
  }
}

/**
 * Sends SIGSTOP and blocks until all threads have stopped. A thread on another CPU can run briefly after the signal,
 * long enough to respond to the test's next request. Returns immediately on systems other than Linux.
 */
export function freezeProcess(pid: number): void {
  signalProcess(pid, "SIGSTOP");
  if (process.platform !== "linux") return;
  const deadline = performance.now() + STOP_TIMEOUT_MS;
  while (!isSuspended(pid)) {
    if (performance.now() > deadline) throw new Error(`Process ${pid} is still running after SIGSTOP.`);
  }
}

function isSuspended(pid: number): boolean {
  try {
    // The format is "12 (name) T …"; see proc(5). The name may contain parentheses, so search for the last one.
    const states = readdirSync(`/proc/${pid}/task`)
      .map((thread) => readFileSync(`/proc/${pid}/task/${thread}/stat`, "latin1"))
      .map((stat) => stat.charAt(stat.lastIndexOf(")") + 2));
    return states.every((state) => "TtZX".includes(state));
  } catch (error) {
    // A thread or the whole process exited between the two reads.
    if (error instanceof Error && "code" in error && (error.code === "ENOENT" || error.code === "ESRCH")) {
      return !existsSync(`/proc/${pid}`);
    }
    throw error;
  }
}

function signalProcess(pid: number, signal: NodeJS.Signals): void {
  try {
    process.kill(pid, signal);
  } catch (error) {
    // ESRCH means that the process has already exited, and its "close" event will follow.
    if (!(error instanceof Error && "code" in error && error.code === "ESRCH")) throw error;
  }
}

/** Waits for `promise`, or rejects with `message()` after `timeoutMs`. */
export async function withTimeout<T>(timeoutMs: number, promise: Promise<T>, message: () => string): Promise<T> {
  let timer: ReturnType<typeof setTimeout> | undefined;
  const timeout = new Promise<never>((_, reject) => {
    timer = setTimeout(() => reject(new Error(`Timed out after ${timeoutMs} ms: ${message()}`)), timeoutMs);
  });
  try {
    return await Promise.race([promise, timeout]);
  } finally {
    clearTimeout(timer);
  }
}
