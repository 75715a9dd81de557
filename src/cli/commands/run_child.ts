/** `marmot run -- COMMAND`: runs the application as a child process and forwards signals to it. */
import { type ChildProcess, spawn } from "node:child_process";
import { constants } from "node:os";
import process from "node:process";
import { EXIT, MarmotError } from "../../core/errors.ts";
import type { Log } from "../../core/runtime_interface.ts";

/** On a terminal, SIGINT is not forwarded, because Ctrl-C already reaches the whole foreground process group. */
const FORWARDED = ["SIGTERM", "SIGINT", "SIGHUP", "SIGUSR2", "SIGQUIT"] as const;
/** Shells report termination by a signal as this value plus the signal number. */
const BY_SIGNAL = 128;
const NOT_FOUND = 127;

export class Application {
  private child: ChildProcess | undefined;
  private readonly waiting = new AbortController();
  /** True once a signal has been passed to the application. The sender is unlikely to wait long for the exit. */
  isStopped = false;

  constructor(private readonly command: readonly string[], private readonly log: Log) {
    for (const name of FORWARDED) process.on(name, () => this.take(name));
  }

  get title(): string {
    return this.command.join(" ");
  }

  /** Aborted if a signal arrives before the application starts or after it exits. */
  get stop(): AbortSignal {
    return this.waiting.signal;
  }

  /** Starts the application, waits for it to exit and returns its exit code as a shell would report it. */
  async run(): Promise<number> {
    const [program = "", ...args] = this.command;
    const { promise, resolve } = Promise.withResolvers<number>();
    const failed = ({ message }: Error) => {
      this.log.error("cannot start the application", { program, reason: message });
      resolve(NOT_FOUND);
    };
    try {
      // The child inherits the environment, except for the invitation, which is a secret.
      const { MARMOT_JOIN: _, ...env } = process.env;
      this.child = spawn(program, args, { stdio: "inherit", env });
      this.child.once("error", failed);
      this.child.once("exit", (code, signal) => resolve(code ?? BY_SIGNAL + (constants.signals[signal!] ?? 0)));
    } catch (error) {
      // Deno throws some spawn errors synchronously.
      failed(error as Error);
    }
    return await promise;
  }

  private take(name: NodeJS.Signals): void {
    const { child } = this;
    const runs = child?.pid !== undefined && child.exitCode === null && child.signalCode === null;
    if (!runs) return this.waiting.abort(new MarmotError(`Stopped by ${name}.`, EXIT.failure));
    this.isStopped = true;
    if (name !== "SIGINT" || !process.stdin.isTTY) {
      // Avoid child.kill(): after it is used to send a signal, Deno does not report the child's exit.
      process.kill(child.pid!, name);
    }
  }
}
