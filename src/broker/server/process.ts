/** Runs nats-server as a child process that exits whenever Marmot does, even if Marmot is killed. */
import { type ChildProcess, spawn } from "node:child_process";
import { existsSync } from "node:fs";
import { readdir, readFile } from "node:fs/promises";
import { constants } from "node:os";
import { join } from "node:path";
import process from "node:process";
import { setTimeout as sleep } from "node:timers/promises";
import { createMinimalEnvironment } from "./find_binary.ts";
import type { BrokerFiles } from "./files.ts";
import { rm } from "../../runtime/file_entries.ts";
import { recoverWorkingDirectory } from "../../runtime/working_directory.ts";
import { getMemoryLimit, MEMORY_PARTS } from "../../runtime/memory_limit.ts";
import { sendSignal } from "../../runtime/process_tree.ts";

const READY_POLL_INTERVAL_MS = 10;
/** A slower start is reported, and reported again each time the elapsed time doubles. */
const SLOW_START_MS = 5_000;
/** Marmot's shutdown should fit in two seconds. Killing the broker loses nothing, because it syncs every write. */
const STOP_TIMEOUT_MS = 600;
const MAX_OUTPUT_LENGTH = 8_192;
/** How long to wait for remaining output after the process exits. */
const OUTPUT_TIMEOUT_MS = 200;
const SHELL = "/bin/sh";
/** A busy stream needs about this much. Below it, the broker would keep reading the same blocks from the disk. */
const MIN_HEAP_BYTES = 40 * 2 ** 20;

/**
 * Runs "$@" and stops it when standard input closes, which happens however Marmot exits, including SIGKILL. Exits with
 * the server's exit code. It uses only POSIX shell builtins, because PATH is not set.
 */
const GUARD_SCRIPT = `exec 3<&0 </dev/null
"$@" 3<&- &
server=$!
(read -r _ <&3; kill -TERM "$server") 2>/dev/null &
guard=$!
exec 3<&-
wait "$server"
code=$?
kill "$guard" 2>/dev/null
exit "$code"`;

export class ServerProcess {
  /** The end of the server's standard error, which contains panics and configuration errors. */
  output = "";
  /** Resolves with a description such as "exit code 1" or "signal SIGKILL". */
  readonly exited: Promise<string>;
  /** Aborted when the process exits, so that callers can cancel other waits. */
  readonly exitSignal: AbortSignal;
  #exit: string | undefined;

  private constructor(private readonly child: ChildProcess, private readonly isGuarded: boolean) {
    child.stdin?.on("error", () => {/* The process has exited, which `exited` reports. */});
    child.stderr?.setEncoding("utf8").on("data", (text: string) => {
      this.output = (this.output + text).slice(-MAX_OUTPUT_LENGTH);
    });
    // A forced exit releases the node lock, so the server must not keep writing to the store while it shuts down.
    const kill = () => this.#sendSignal("SIGKILL");
    process.on("exit", kill);
    const exitController = new AbortController();
    this.exitSignal = exitController.signal;
    const closed = new Promise<void>((resolve) => child.once("close", () => resolve()));
    this.exited = new Promise((resolve) => {
      const onExit = (how: string) => {
        process.off("exit", kill);
        this.#exit ??= how;
        const exit = this.#exit;
        void Promise.race([closed, sleep(OUTPUT_TIMEOUT_MS)]).then(() => {
          resolve(exit);
          exitController.abort();
        });
      };
      child.once("error", (error) => onExit(error.message));
      child.once("exit", (code, signal) => onExit(describeExit(code, signal)));
    });
  }

  /** Starts the server with a minimal environment and only the configuration path as argument. See `waitUntilReady`. */
  static start(program: string, files: BrokerFiles): ServerProcess {
    const isGuarded = process.platform !== "win32" && existsSync(SHELL);
    const command = [program, "-c", files.configuration];
    const [file = "", ...args] = isGuarded ? [SHELL, "-c", GUARD_SCRIPT, "marmot-broker", ...command] : command;
    recoverWorkingDirectory();
    const child = spawn(file, args, {
      cwd: files.folder,
      env: { ...createMinimalEnvironment(), GOMEMLIMIT: String(chooseHeapLimit(getMemoryLimit())) },
      stdio: ["pipe", "ignore", "pipe"],
      // Use a separate process group so that Ctrl-C reaches only Marmot, which needs the broker to finish publishing.
      detached: process.platform !== "win32",
      windowsHide: true,
    });
    return new ServerProcess(child, isGuarded);
  }

  get running(): boolean {
    return this.#exit === undefined;
  }

  /**
   * Waits until the server accepts clients and returns its PID. A standalone server's JetStream is ready at that point.
   * There is no timeout, because recovery after a power failure may read gigabytes, and killing it would only restart
   * it.
   * @param onSlowStart called periodically with the elapsed milliseconds
   * @throws Error if the process exits first
   */
  async waitUntilReady(
    files: BrokerFiles,
    signal: AbortSignal,
    onSlowStart: (elapsedMs: number) => void,
  ): Promise<number> {
    const started = performance.now();
    let nextReportMs = SLOW_START_MS;
    while (this.running) {
      const pid = Number.parseInt(await readFile(files.pid, "utf8").catch(() => ""), 10);
      if (pid > 0 && await hasPortsFile(files, pid)) return pid;
      await sleep(READY_POLL_INTERVAL_MS, undefined, { signal });
      const elapsedMs = performance.now() - started;
      if (elapsedMs < nextReportMs) continue;
      nextReportMs = 2 * elapsedMs;
      onSlowStart(elapsedMs);
    }
    throw new Error(`the process exited with ${await this.exited}`);
  }

  /** Stops the server, and kills it if it does not exit in time. */
  async stop(): Promise<void> {
    if (!this.running) return;
    if (this.isGuarded) this.child.stdin?.end();
    else this.#sendSignal("SIGTERM");
    const timer = setTimeout(() => this.#sendSignal("SIGKILL"), STOP_TIMEOUT_MS);
    await this.exited;
    clearTimeout(timer);
  }

  /** Signals the whole process group. This avoids `child.kill`, after which Deno does not report the exit. */
  #sendSignal(signal: NodeJS.Signals): void {
    const pid = this.child.pid;
    if (pid === undefined || !this.running) return;
    sendSignal(process.platform === "win32" ? pid : -pid, signal);
  }
}

/**
 * Returns the size near which Go collects garbage more often. That also evicts the cached blocks of streams, which
 * nats-server holds by weak pointers. The limit is soft, so no allocation fails because of it.
 */
function chooseHeapLimit(memoryBytes: number): number {
  return Math.max(MIN_HEAP_BYTES, Math.floor(memoryBytes / MEMORY_PARTS));
}

/** Describes an exit status. The shell reports death by a signal as 128 plus the signal number. */
function describeExit(code: number | null, signal: string | null): string {
  const name = Object.entries(constants.signals).find(([, number]) => number + 128 === code)?.[0];
  const signalName = signal ?? name;
  return signalName === undefined ? `exit code ${code}` : `signal ${signalName}`;
}

/** Returns true if the server has written `<program>_<pid>.ports`, which it does once it is listening. */
async function hasPortsFile(files: BrokerFiles, pid: number): Promise<boolean> {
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
