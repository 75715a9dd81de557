/** Makes sure that a process that writes under a lease ends with that lease, even if Marmot is killed. */
import { type ChildProcess, spawn } from "node:child_process";
import process from "node:process";
import { pollUntil } from "../../core/retry.ts";
import type { Log } from "../../core/runtime_interface.ts";
import { systemClock } from "../../runtime/system_runtime.ts";

export const CAN_GROUP = process.platform !== "win32";
/** The time between SIGTERM and SIGKILL. Another node takes over three seconds after this one has given up. */
const GRACE_MS = 2_000;
const POLL_INTERVAL_MS = 20;
/** The read ends when Marmot's end of the pipe closes, which the system does however Marmot exits. */
const WATCHDOG_SCRIPT = 'read line; kill -s KILL -- "$1"';

export class ProcessGuard implements AsyncDisposable {
  private readonly watchdog: ChildProcess | undefined;
  private terminated: Promise<void> | undefined;
  private readonly terminate = () => this.terminated ??= terminate(this.target);

  /** @param target a process ID, or the negated ID of a process group */
  constructor(private readonly target: number, private readonly cancel: AbortSignal, log: Log) {
    this.watchdog = CAN_GROUP ? startWatchdog(target, log) : undefined;
    if (cancel.aborted) void this.terminate();
    cancel.addEventListener("abort", this.terminate);
  }

  /** Call it once the process has exited. It stops what remains of the group. */
  async [Symbol.asyncDispose](): Promise<void> {
    this.cancel.removeEventListener("abort", this.terminate);
    await (this.target < 0 ? this.terminate() : this.terminated);
    if (this.watchdog?.pid && this.watchdog.exitCode === null) sendSignal(this.watchdog.pid, "SIGKILL");
  }
}

function startWatchdog(target: number, log: Log): ChildProcess | undefined {
  const warn = ({ message }: Error) =>
    log.warn("cannot start /bin/sh, so the application will keep running if Marmot is killed", { reason: message });
  try {
    const args = ["-c", WATCHDOG_SCRIPT, "marmot-watchdog", String(target)];
    return spawn("/bin/sh", args, { stdio: ["pipe", "ignore", "ignore"], detached: true }).once("error", warn);
  } catch (error) {
    // Deno throws some spawn errors synchronously.
    return void warn(error as Error);
  }
}

async function terminate(target: number): Promise<void> {
  if (!sendSignal(target, "SIGTERM")) return;
  const never = new AbortController().signal;
  if (!await pollUntil(() => !sendSignal(target, 0), POLL_INTERVAL_MS, systemClock, never, GRACE_MS)) {
    sendSignal(target, "SIGKILL");
  }
}

/** Returns false if no process is left that Marmot may signal. */
function sendSignal(target: number, signal: NodeJS.Signals | 0): boolean {
  try {
    process.kill(target, signal);
    return true;
  } catch {
    return false;
  }
}
