/** Runs nats-server as a child process that exits whenever Marmot does, even if Marmot is killed. */
import { type ChildProcess, spawn } from "node:child_process";
import { existsSync } from "node:fs";
import { readdir, readFile, rm } from "node:fs/promises";
import { constants } from "node:os";
import { join } from "node:path";
import process from "node:process";
import { setTimeout as sleep } from "node:timers/promises";
import { bareEnvironment } from "./find_binary.ts";
import type { BrokerFiles } from "./files.ts";

const READY_POLL_MS = 10;
/** A slower start is reported, and reported again each time the elapsed time doubles. */
const LONG_START_MS = 5_000;
/** Marmot's whole shutdown must fit in two seconds. Killing the broker loses nothing, because it syncs every write. */
const STOP_TIMEOUT_MS = 600;
const OUTPUT_KEPT = 8_192;
/** How long to wait for remaining output after the process exits. */
const OUTPUT_TIMEOUT_MS = 200;
export const SHELL = "/bin/sh";

/**
 * Runs "$@" and stops it when standard input closes, which happens however Marmot exits, including SIGKILL. Exits with
 * the server's exit code. It uses only POSIX shell builtins, because PATH is not set.
 */
const GUARD = `exec 3<&0 </dev/null
"$@" 3<&- &
server=$!
(read -r _ <&3; kill -TERM "$server") 2>/dev/null &
guard=$!
exec 3<&-
wait "$server"
code=$?
kill "$guard" 2>/dev/null
exit "$code"`;

export interface ServerEnd {
  /** A description such as "exit code 1" or "signal SIGKILL". */
  readonly how: string;
}

export class ServerProcess {
  /** The end of the server's standard error, which contains panics and configuration errors. */
  output = "";
  readonly ended: Promise<ServerEnd>;
  /** Aborted when the process exits, so that callers can cancel other waits. */
  readonly gone: AbortSignal;
  #end: ServerEnd | undefined;

  private constructor(private readonly child: ChildProcess, private readonly guarded: boolean) {
    child.stdin?.on("error", () => {/* The process has exited, which `exited` reports. */});
    child.stderr?.setEncoding("utf8").on("data", (text: string) => {
      this.output = (this.output + text).slice(-OUTPUT_KEPT);
    });
    const gone = new AbortController();
    this.gone = gone.signal;
    const closed = new Promise<void>((resolve) => child.once("close", () => resolve()));
    this.ended = new Promise((resolve) => {
      const end = (how: string) => {
        this.#end ??= { how };
        const done = this.#end;
        void Promise.race([closed, sleep(OUTPUT_TIMEOUT_MS)]).then(() => {
          resolve(done);
          gone.abort();
        });
      };
      child.once("error", (error) => end(error.message));
      child.once("exit", (code, signal) => end(describeEnd(code, signal)));
    });
  }

  /** Starts the server with a minimal environment and only the configuration path as argument. See `waitUntilReady`. */
  static start(program: string, files: BrokerFiles): ServerProcess {
    const guarded = process.platform !== "win32" && existsSync(SHELL);
    const command = [program, "-c", files.configuration];
    const [file = "", ...args] = guarded ? [SHELL, "-c", GUARD, "marmot-broker", ...command] : command;
    const child = spawn(file, args, {
      cwd: files.folder,
      env: bareEnvironment(),
      stdio: ["pipe", "ignore", "pipe"],
      // Use a separate process group so that Ctrl-C reaches only Marmot, which needs the broker to finish publishing.
      detached: process.platform !== "win32",
      windowsHide: true,
    });
    return new ServerProcess(child, guarded);
  }

  get running(): boolean {
    return this.#end === undefined;
  }

  /**
   * Waits until the server accepts clients and returns its PID. A standalone server's JetStream is ready at that point.
   * There is no timeout, because recovery after a power failure may read gigabytes, and killing it would only restart
   * it.
   * @param onSlowStart called periodically with the elapsed milliseconds
   * @throws Error if the process exits first
   */
  async ready(files: BrokerFiles, signal: AbortSignal, waiting: (ms: number) => void): Promise<number> {
    const started = performance.now();
    let sayAfter = LONG_START_MS;
    while (this.running) {
      const pid = Number.parseInt(await readFile(files.pid, "utf8").catch(() => ""), 10);
      if (pid > 0 && await portsWritten(files, pid)) return pid;
      await sleep(READY_POLL_MS, undefined, { signal });
      const ms = performance.now() - started;
      if (ms < sayAfter) continue;
      sayAfter = 2 * ms;
      waiting(ms);
    }
    throw new Error(`the process exited with ${(await this.ended).how}`);
  }

  /** Stops the server, and kills it if it does not exit in time. */
  async stop(): Promise<void> {
    if (!this.running) return;
    if (this.guarded) this.child.stdin?.end();
    else this.#signal("SIGTERM");
    const timer = setTimeout(() => this.#signal("SIGKILL"), STOP_TIMEOUT_MS);
    await this.ended;
    clearTimeout(timer);
  }

  /** Signals the whole process group. This avoids `child.kill`, after which Deno does not report the exit. */
  #signal(signal: NodeJS.Signals): void {
    const pid = this.child.pid;
    if (pid === undefined || !this.running) return;
    try {
      process.kill(process.platform === "win32" ? pid : -pid, signal);
    } catch {
      // The process has already exited.
    }
  }
}

/** Describes an exit status. The shell reports death by a signal as 128 plus the signal number. */
function describeEnd(code: number | null, signal: string | null): string {
  const name = Object.entries(constants.signals).find(([, number]) => number + 128 === code)?.[0];
  const ending = signal ?? name;
  return ending === undefined ? `exit code ${code}` : `signal ${ending}`;
}

/** Returns true if the server has written `<program>_<pid>.ports`, which it does once it is listening. */
async function portsWritten(files: BrokerFiles, pid: number): Promise<boolean> {
  const names = await readdir(files.folder);
  const name = names.find((found) => found.endsWith(`_${pid}.ports`));
  if (name === undefined) return false;
  return /\b(nats|tls):\/\//.test(await readFile(join(files.folder, name), "utf8").catch(() => ""));
}

/** Deletes the PID and port files of a killed server, which would make the next server appear ready too early. */
export async function removeRunFiles(files: BrokerFiles): Promise<void> {
  await rm(files.pid, { force: true });
  const names = await readdir(files.folder);
  for (const name of names.filter((found) => found.endsWith(".ports"))) {
    await rm(join(files.folder, name), { force: true });
  }
}
