/** `marmot run -- COMMAND`: the application as a child of the Marmot that replicates its database. */
import { type ChildProcess, spawn } from "node:child_process";
import { constants } from "node:os";
import process from "node:process";
import { EXIT, MarmotError } from "../../core/errors.ts";
import type { Log } from "../../core/runtime_interface.ts";

/** Ctrl-C goes to all processes of a terminal: the application has it already */
const FORWARDED = ["SIGTERM", "SIGINT", "SIGHUP", "SIGUSR2", "SIGQUIT"] as const;
/** What shells add to the number of the signal that ended a program */
const BY_SIGNAL = 128;
const NOT_FOUND = 127;

export class Application {
  private child: ChildProcess | undefined;
  private readonly waiting = new AbortController();
  /** a signal was handed on: whoever sent it does not wait for long */
  isStopped = false;

  constructor(private readonly command: readonly string[], private readonly log: Log) {
    for (const name of FORWARDED) process.on(name, () => this.take(name));
  }

  get title(): string {
    return this.command.join(" ");
  }

  /** Aborted by a signal that comes before the application was started, or after its end. */
  get stop(): AbortSignal {
    return this.waiting.signal;
  }

  /** Starts it, and waits for its end. @returns its exit code, as a shell has it */
  async run(): Promise<number> {
    const [program = "", ...args] = this.command;
    const { promise, resolve } = Promise.withResolvers<number>();
    const failed = ({ message }: Error) => {
      this.log.error("The application can't be started", { program, reason: message });
      resolve(NOT_FOUND);
    };
    try {
      // its environment is that of this process, an invitation apart, which is a secret
      const { MARMOT_JOIN: _, ...env } = process.env;
      this.child = spawn(program, args, { stdio: "inherit", env });
      this.child.once("error", failed);
      this.child.once("exit", (code, signal) => resolve(code ?? BY_SIGNAL + (constants.signals[signal!] ?? 0)));
    } catch (error) {
      // Deno throws some errors at once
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
      // not child.kill: after a signal sent with it, Deno does not notice the end
      process.kill(child.pid!, name);
    }
  }
}
