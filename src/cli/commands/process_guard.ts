/** Makes sure that a process that writes under a lease ends with that lease, even if Marmot is killed. */
import { type ChildProcess, spawn } from "node:child_process";
import { existsSync } from "node:fs";
import process from "node:process";
import type { Writable } from "node:stream";
import { pollUntil } from "../../core/retry.ts";
import type { Log } from "../../core/runtime_interface.ts";
import { systemClock } from "../../runtime/system_runtime.ts";

export const CAN_GROUP = process.platform !== "win32";
/** The time between SIGTERM and SIGKILL. Another node takes over three seconds after this one has given up. */
const GRACE_MS = 2_000;
const POLL_INTERVAL_MS = 20;
/** The read ends when Marmot's end of the pipe closes, which the system does however Marmot exits. */
const WATCHDOG_SCRIPT = 'read line; kill -s KILL -- "$1"';
/** Replaces itself with the command once a line arrives, and exits if the pipe closes first. */
const PAUSE_SCRIPT = 'read __marmot_line <&3 && exec "$@" 3<&-';
const SHELL = "/bin/sh";

/**
 * Starts a process that runs the command only after `resume`, so that Marmot cannot be killed between starting the
 * command and guarding it. Returns undefined if there is no shell, or if it would drop a variable because of its name.
 */
export function spawnPaused(
  command: readonly string[],
  env: NodeJS.ProcessEnv,
  detached: boolean,
): { readonly child: ChildProcess; readonly resume: () => void } | undefined {
  if (!CAN_GROUP || !existsSync(SHELL) || !Object.keys(env).every((name) => /^[a-z_]\w*$/i.test(name))) {
    return undefined;
  }
  const args = ["-c", PAUSE_SCRIPT, "marmot", ...command];
  const child = spawn(SHELL, args, { stdio: ["inherit", "inherit", "inherit", "pipe"], env, detached });
  const resume = () => {
    const pipe = child.stdio[3] as Writable;
    // The write fails only if the process has ended, which its exit reports.
    pipe.on("error", () => {}).write("\n", () => pipe.destroy());
  };
  return { child, resume };
}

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
    return spawn(SHELL, args, { stdio: ["pipe", "ignore", "ignore"], detached: true }).once("error", warn);
  } catch (error) {
    // Deno throws some spawn errors synchronously.
    return void warn(error as Error);
  }
}

async function terminate(target: number): Promise<void> {
  if (!sendSignal(target, "SIGTERM")) return;
  const never = new AbortController().signal;
  if (!await pollUntil(() => !isAlive(target), POLL_INTERVAL_MS, systemClock, never, GRACE_MS)) {
    sendSignal(target, "SIGKILL");
  }
}

export function isAlive(target: number): boolean {
  return sendSignal(target, 0);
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
