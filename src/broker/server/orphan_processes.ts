/** Stops nats-server processes that a killed Marmot process left running for this database. */
import { execFile } from "node:child_process";
import { readFile } from "node:fs/promises";
import process from "node:process";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";
import { errorCode, EXIT, MarmotError } from "../../core/errors.ts";
import type { Log } from "../../core/runtime_interface.ts";
import type { BrokerFiles } from "./files.ts";
import { SHELL } from "./process.ts";

const TERM_TIMEOUT_MS = 2_000;
const KILL_TIMEOUT_MS = 2_000;
const POLL_INTERVAL_MS = 20;

/** Prints the PID and arguments of each process whose arguments contain $1. Processes may exit during the scan. */
const LIST_PROCESSES_SCRIPT = `for file in $(grep -lsF -- "$1" /proc/[0-9]*/cmdline); do
  pid=\${file#/proc/}
  printf '%s ' "\${pid%/cmdline}"
  tr '\\0' ' ' <"$file"
  echo
done 2>/dev/null`;

const execFileAsync = promisify(execFile);

/**
 * Stops all servers that use this broker's configuration file, because two servers would corrupt the store. The caller
 * must hold the database's lock, which proves that such servers are orphans.
 * @throws MarmotError (broker) if a process cannot be stopped
 */
export async function stopOrphanedServers(files: BrokerFiles, log: Log): Promise<void> {
  const found = await findServerPids(files);
  if (found.length === 0) return;
  log.warn("stopping orphaned broker left by a previous Marmot process", { pids: found.join(" ") });
  for (const [signal, timeout] of [["SIGTERM", TERM_TIMEOUT_MS], ["SIGKILL", KILL_TIMEOUT_MS]] as const) {
    for (const pid of await findServerPids(files)) sendSignal(pid, signal);
    const deadline = performance.now() + timeout;
    while (performance.now() < deadline) {
      if ((await findServerPids(files)).length === 0) return;
      await sleep(POLL_INTERVAL_MS);
    }
  }
  throw createStopError(found);
}

function sendSignal(pid: number, signal: NodeJS.Signals): void {
  try {
    process.kill(pid, signal);
  } catch (error) {
    if (errorCode(error) === "EPERM") throw createStopError([pid]);
  }
}

function createStopError(pids: readonly number[]): MarmotError {
  return new MarmotError(
    "Cannot start the embedded broker: a broker left by a previous Marmot process could not be stopped " +
      `(process ${pids.join(", ")}). Stop it and try again.`,
    EXIT.broker,
  );
}

/** Returns the PIDs of the processes whose arguments end with `-c` and this broker's configuration file. */
async function findServerPids(files: BrokerFiles): Promise<number[]> {
  const list = process.platform === "linux"
    ? listLinuxProcesses
    : process.platform === "win32"
    ? listPidFileProcess
    : listProcessesWithPs;
  const usesConfiguration = (arguments_: string) => arguments_.endsWith(` -c ${files.configuration}`);
  const found = await list(files);
  return found.filter(({ pid, command }) => pid !== process.pid && usesConfiguration(command)).map(({ pid }) => pid);
}

interface ProcessEntry {
  readonly pid: number;
  /** The program and its arguments, separated by spaces. */
  readonly command: string;
}

/** Scans /proc with standard shell tools, because Deno needs --allow-all to read it directly. */
async function listLinuxProcesses({ configuration }: BrokerFiles): Promise<ProcessEntry[]> {
  const arguments_ = ["-c", LIST_PROCESSES_SCRIPT, "marmot", configuration];
  const { stdout } = await execFileAsync(SHELL, arguments_, { env: { PATH: "/usr/bin:/bin" } }).catch(() => ({
    stdout: "",
  }));
  return parseProcessList(stdout);
}

async function listProcessesWithPs(): Promise<ProcessEntry[]> {
  const { stdout } = await execFileAsync("ps", ["-axww", "-o", "pid=,command="], { maxBuffer: 64 * 1024 * 1024 });
  return parseProcessList(stdout);
}

/** Parses lines that consist of a PID and a command. */
function parseProcessList(text: string): ProcessEntry[] {
  return text.split("\n").map((line) => {
    const [, pid = "0", command = ""] = /^\s*(\d+)\s+(.*?) *$/.exec(line) ?? [];
    return { pid: Number(pid), command };
  });
}

/** Checks only the process in the PID file, because listing all processes takes a second on Windows. */
async function listPidFileProcess(files: BrokerFiles): Promise<ProcessEntry[]> {
  const pid = Number.parseInt(await readFile(files.pid, "utf8").catch(() => ""), 10);
  if (!Number.isSafeInteger(pid) || !isAlive(pid)) return [];
  const query = `(Get-CimInstance Win32_Process -Filter 'ProcessId=${pid}').CommandLine`;
  const { stdout } = await execFileAsync("powershell", ["-NoProfile", "-Command", query]).catch(() => ({ stdout: "" }));
  return [{ pid, command: stdout.trim().replaceAll('"', "") }];
}

function isAlive(pid: number): boolean {
  try {
    process.kill(pid, 0);
    return true;
  } catch {
    return false;
  }
}
