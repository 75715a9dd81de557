/** Runs the application of `marmot run` or the command of `marmot lock` as a child process, and forwards signals to it. */
import { type ChildProcess, spawn } from "node:child_process";
import { mkdtempSync } from "node:fs";
import { constants, tmpdir } from "node:os";
import { basename, dirname, join, sep } from "node:path";
import process from "node:process";
import { EXIT, MarmotError } from "../../core/errors.ts";
import type { Log } from "../../core/runtime_interface.ts";
import { rmSync } from "../../runtime/file_entries.ts";
import { signalCommand } from "../../runtime/process_tree.ts";
import { systemClock } from "../../runtime/system_runtime.ts";
import { onControlSignal } from "./control_signals.ts";
import { CAN_GROUP, ProcessGuard, spawnPaused } from "./process_guard.ts";
import { recoverWorkingDirectory } from "../../runtime/working_directory.ts";
import { Alarm } from "../../core/async.ts";

/** On a terminal, SIGINT is not forwarded, because Ctrl-C already reaches the whole foreground process group. */
const TERMINATING_SIGNALS: readonly NodeJS.Signals[] = ["SIGTERM", "SIGINT", "SIGQUIT"];
/** Shells report termination by a signal as this value plus the signal number. */
const SIGNAL_EXIT_CODE_BASE = 128;
const NOT_FOUND_EXIT_CODE = 127;
/** How long the application has to exit for a maintenance. */
const PAUSE_GRACE_MS = 20_000;

export class Application {
  private child: ChildProcess | undefined;
  private guard: ProcessGuard | undefined;
  private exited: Promise<number> | undefined;
  private isPaused = false;
  private readonly resumed = new Alarm();
  private readonly stopController = new AbortController();
  /** True once a signal has asked the application to exit. The sender is unlikely to wait long. */
  isTerminating = false;
  /** When the running process was started, on the system clock. */
  startedAt: number | undefined;
  /** Delays the first signal that asks the application to exit. */
  private beforeTermination: (() => Promise<void>) | undefined;

  /** @param addedEnv changes to the environment that the application inherits; undefined removes a variable */
  constructor(
    private readonly command: readonly string[],
    private readonly log: Log,
    private readonly addedEnv: NodeJS.ProcessEnv = {},
  ) {
    for (const name of TERMINATING_SIGNALS) process.on(name, () => void this.terminate(name));
    onControlSignal((name, isHangup) => isHangup && !this.isRunning ? void this.terminate(name) : this.forward(name));
  }

  get commandLine(): string {
    return this.command.join(" ");
  }

  /** Aborted if a signal asks Marmot to exit while the application is not running. */
  get stop(): AbortSignal {
    return this.stopController.signal;
  }

  /**
   * Starts the application, waits for it to exit and returns its exit code as a shell would report it.
   * @param cancel Given for an application that writes under a lease. It is stopped when this signal is aborted, and
   * neither it nor its own child processes outlive the call or Marmot.
   */
  async run(cancel?: AbortSignal): Promise<number> {
    for (;;) {
      while (this.isPaused) {
        const ended = AbortSignal.any([this.stop, cancel ?? this.stop]);
        await this.resumed.nextUnlessAborted(ended);
        if (ended.aborted) return EXIT.ok;
      }
      this.startedAt = systemClock.now();
      const code = await (this.exited = this.runProcess(cancel));
      this.startedAt = undefined;
      if (!this.isPaused || this.isTerminating) return code;
    }
  }

  /** Stops the process without ending `run`, which starts another one after `resume`. */
  async pause(): Promise<void> {
    this.isPaused = true;
    this.forward("SIGTERM");
    const timer = setTimeout(() => this.forward("SIGKILL"), PAUSE_GRACE_MS);
    await this.exited;
    clearTimeout(timer);
  }

  resume(): void {
    this.isPaused = false;
    this.resumed.ring();
  }

  delayTermination(prepare: () => Promise<void>): void {
    this.beforeTermination = prepare;
  }

  private async runProcess(cancel: AbortSignal | undefined): Promise<number> {
    const [program = "", ...args] = this.command;
    const { promise, resolve } = Promise.withResolvers<number>();
    const onSpawnError = ({ message }: Error) => {
      this.log.error("cannot start the application", { program, reason: message });
      resolve(NOT_FOUND_EXIT_CODE);
    };
    // In a process group of its own, an interactive command would lose its terminal.
    const detached = cancel !== undefined && CAN_GROUP && !process.stdin.isTTY;
    this.child = undefined;
    let resume: (() => void) | undefined;
    try {
      // The child inherits the environment, except for the invitation, which is a secret.
      const variables = Object.entries({ ...process.env, ...this.addedEnv, MARMOT_JOIN: undefined });
      const env = Object.fromEntries(variables.filter(([, value]) => value !== undefined));
      using substitute = recoverWorkingDirectory() ? undefined : this.substituteDirectory();
      const options = { env, detached, cwd: substitute?.path };
      const paused = cancel && spawnPaused(this.command, options);
      resume = paused?.resume;
      this.child = paused?.child ?? spawn(disguiseOwnPath(program), args, { stdio: "inherit", ...options });
      this.child.once("error", onSpawnError);
      this.child.once(
        "exit",
        (code, signal) => resolve(code ?? SIGNAL_EXIT_CODE_BASE + (constants.signals[signal!] ?? 0)),
      );
    } catch (error) {
      // Deno throws some spawn errors synchronously.
      onSpawnError(error as Error);
    }
    const pid = this.child?.pid;
    if (cancel === undefined || !pid) return await promise;
    await using _guard = this.guard = new ProcessGuard(detached ? -pid : pid, cancel, this.log);
    resume?.();
    return await promise;
  }

  /** The application gets a deleted directory too. In any other, its relative paths would reach unrelated files. */
  private substituteDirectory(): Disposable & { readonly path: string } {
    this.log.warn("the working directory was deleted; if the application needs it, restart Marmot in the new one");
    const path = mkdtempSync(join(tmpdir(), "marmot-"));
    return { path, [Symbol.dispose]: () => rmSync(path, { recursive: true }) };
  }

  private get isRunning(): boolean {
    const { child } = this;
    return child?.pid !== undefined && child.exitCode === null && child.signalCode === null;
  }

  private async terminate(name: NodeJS.Signals): Promise<void> {
    if (!this.isRunning) return this.stopController.abort(new MarmotError(`Stopped by ${name}.`, EXIT.failure));
    if (!this.isTerminating) {
      this.isTerminating = true;
      await this.beforeTermination?.();
    }
    if (name !== "SIGINT" || !process.stdin.isTTY) this.forward(name);
  }

  /** Sends a signal to the application, if it is running. */
  forward(name: NodeJS.Signals): void {
    if (!this.isRunning) return;
    // The signal may end a shell, whose children could then no longer be traced to it.
    this.guard?.tree.refresh();
    // Avoid child.kill(): after it is used to send a signal, Deno does not report the child's exit.
    signalCommand(this.child!.pid!, name);
  }
}

/**
 * Deno treats the arguments for its own executable as those of Node.js, and rewrites them. That breaks
 * `marmot run DB -- marmot wait DB`, unless the path is spelled differently.
 */
function disguiseOwnPath(program: string): string {
  return program === process.execPath ? [dirname(program), ".", basename(program)].join(sep) : program;
}
