/** `marmot run -- COMMAND`: runs the application as a child process and forwards signals to it. */
import { type ChildProcess, spawn } from "node:child_process";
import { constants } from "node:os";
import process from "node:process";
import { EXIT, MarmotError } from "../../core/errors.ts";
import type { Log } from "../../core/runtime_interface.ts";

/** On a terminal, SIGINT is not forwarded, because Ctrl-C already reaches the whole foreground process group. */
const FORWARDED_SIGNALS = ["SIGTERM", "SIGINT", "SIGHUP", "SIGUSR2", "SIGQUIT"] as const;
/** Shells report termination by a signal as this value plus the signal number. */
const SIGNAL_EXIT_CODE_BASE = 128;
const NOT_FOUND_EXIT_CODE = 127;

export class Application {
  private child: ChildProcess | undefined;
  private readonly stopController = new AbortController();
  /** True once a signal has been passed to the application. The sender is unlikely to wait long for the exit. */
  wasSignaled = false;

  constructor(private readonly command: readonly string[], private readonly log: Log) {
    for (const name of FORWARDED_SIGNALS) process.on(name, () => this.handleSignal(name));
  }

  get commandLine(): string {
    return this.command.join(" ");
  }

  /** Aborted if a signal arrives before the application starts or after it exits. */
  get stop(): AbortSignal {
    return this.stopController.signal;
  }

  /** Starts the application, waits for it to exit and returns its exit code as a shell would report it. */
  async run(): Promise<number> {
    const [program = "", ...args] = this.command;
    const { promise, resolve } = Promise.withResolvers<number>();
    const onSpawnError = ({ message }: Error) => {
      this.log.error("cannot start the application", { program, reason: message });
      resolve(NOT_FOUND_EXIT_CODE);
    };
    try {
      // The child inherits the environment, except for the invitation, which is a secret.
      const { MARMOT_JOIN: _, ...env } = process.env;
      this.child = spawn(program, args, { stdio: "inherit", env });
      this.child.once("error", onSpawnError);
      this.child.once(
        "exit",
        (code, signal) => resolve(code ?? SIGNAL_EXIT_CODE_BASE + (constants.signals[signal!] ?? 0)),
      );
    } catch (error) {
      // Deno throws some spawn errors synchronously.
      onSpawnError(error as Error);
    }
    return await promise;
  }

  private handleSignal(name: NodeJS.Signals): void {
    const { child } = this;
    const isRunning = child?.pid !== undefined && child.exitCode === null && child.signalCode === null;
    if (!isRunning) return this.stopController.abort(new MarmotError(`Stopped by ${name}.`, EXIT.failure));
    this.wasSignaled = true;
    if (name !== "SIGINT" || !process.stdin.isTTY) {
      // Avoid child.kill(): after it is used to send a signal, Deno does not report the child's exit.
      process.kill(child.pid!, name);
    }
  }
}
