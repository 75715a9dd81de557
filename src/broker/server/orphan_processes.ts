/** Stops nats-server processes that a killed Marmot process left running for this database. */
import { execFile } from "node:child_process";
import { readdir, readFile } from "node:fs/promises";
import process from "node:process";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";
import { errorCode, errorMessage, EXIT, MarmotError } from "../../core/errors.ts";
import type { Log } from "../../core/runtime_interface.ts";
import { readIfExists } from "../../runtime/files.ts";
import type { BrokerFiles } from "./files.ts";
import { recoverWorkingDirectory } from "../../runtime/working_directory.ts";
import { sendSignal } from "../../runtime/process_tree.ts";

const TERM_TIMEOUT_MS = 2_000;
const KILL_TIMEOUT_MS = 2_000;
const POLL_INTERVAL_MS = 20;

const execFileAsync = promisify(execFile);

/**
 * Stops all servers that use this broker's configuration file, because two servers would corrupt the store. The caller
 * must hold the database's lock, which proves that such servers are orphans.
 * @throws MarmotError (broker) if a process cannot be stopped, or may exist and cannot be identified
 */
export async function stopOrphanedServers(
  files: BrokerFiles,
  log: Log,
  list: typeof listProcesses = listProcesses,
): Promise<void> {
  const found = await findServerPids(files, list);
  if (found.length === 0) return;
  log.warn("stopping orphaned broker left by a previous Marmot process", { pids: found.join(" ") });
  for (const [signal, timeout] of [["SIGTERM", TERM_TIMEOUT_MS], ["SIGKILL", KILL_TIMEOUT_MS]] as const) {
    for (const pid of await findServerPids(files, list)) signalOrphan(pid, signal);
    const deadline = performance.now() + timeout;
    while (performance.now() < deadline) {
      if ((await findServerPids(files, list)).length === 0) return;
      await sleep(POLL_INTERVAL_MS);
    }
  }
  throw createStopError(found);
}

function signalOrphan(pid: number, signal: NodeJS.Signals): void {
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
async function findServerPids(files: BrokerFiles, list: typeof listProcesses): Promise<number[]> {
  const usesConfiguration = (arguments_: string) => arguments_.endsWith(` -c ${files.configuration}`);
  const found = await list(files).catch((error) => {
    const pid = readLivePid(files);
    if (pid === undefined) return [];
    throw new MarmotError(
      `Cannot start the embedded broker: process ${pid} may be a broker left by a previous Marmot process, and ` +
        `processes cannot be listed (${
          errorMessage(error)
        }). Stop it, or delete ${files.pid} if it is another program.`,
      EXIT.broker,
      { cause: error },
    );
  });
  return found.filter(({ pid, command }) => pid !== process.pid && usesConfiguration(command)).map(({ pid }) => pid);
}

interface ProcessEntry {
  readonly pid: number;
  /** The program and its arguments, separated by spaces. */
  readonly command: string;
}

function listProcesses(files: BrokerFiles): Promise<ProcessEntry[]> {
  if (process.platform === "linux") return listLinuxProcesses();
  return process.platform === "win32" ? listPidFileProcess(files) : listProcessesWithPs();
}

async function listLinuxProcesses(): Promise<ProcessEntry[]> {
  const found: ProcessEntry[] = [];
  for (const pid of (await readdir("/proc")).filter((name) => /^\d+$/.test(name))) {
    try {
      const command = await readFile(`/proc/${pid}/cmdline`, "utf8");
      found.push({ pid: Number(pid), command: command.replaceAll("\0", " ").trimEnd() });
    } catch (error) {
      // The process has exited or belongs to another user.
      if (!["ENOENT", "ESRCH", "EACCES", "EPERM"].includes(errorCode(error) ?? "")) throw error;
    }
  }
  return found;
}

export async function listProcessesWithPs(): Promise<ProcessEntry[]> {
  recoverWorkingDirectory();
  const { stdout } = await execFileAsync("ps", ["-axww", "-o", "pid=,command="], { maxBuffer: 64 * 1024 * 1024 });
  // Each line consists of a PID and a command.
  return stdout.split("\n").map((line) => {
    const [, pid = "0", command = ""] = /^\s*(\d+)\s+(.*?) *$/.exec(line) ?? [];
    return { pid: Number(pid), command };
  });
}

/** Checks only the process in the PID file, because listing all processes takes a second on Windows. */
async function listPidFileProcess(files: BrokerFiles): Promise<ProcessEntry[]> {
  const pid = readLivePid(files);
  if (pid === undefined) return [];
  const query = `(Get-CimInstance Win32_Process -Filter 'ProcessId=${pid}').CommandLine`;
  const { stdout } = await execFileAsync("powershell", ["-NoProfile", "-Command", query]);
  return [{ pid, command: stdout.trim().replaceAll('"', "") }];
}

/** Returns the ID in the broker's PID file if another process has it. */
function readLivePid(files: BrokerFiles): number | undefined {
  const pid = Number.parseInt(readIfExists(files.pid) ?? "", 10);
  return pid > 0 && pid !== process.pid && sendSignal(pid, 0) ? pid : undefined;
}
