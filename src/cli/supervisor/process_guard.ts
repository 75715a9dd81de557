/** Makes sure that a process that writes under a lease ends with that lease, even if Marmot is killed. */
import { type ChildProcess, spawn } from "node:child_process";
import { existsSync } from "node:fs";
import process from "node:process";
import type { Writable } from "node:stream";
import { NEVER, pollUntil } from "../../core/retry.ts";
import type { Log } from "../../core/runtime_interface.ts";
import { KILL_TREE_SCRIPT, ProcessTree, sendSignal } from "../../runtime/process_tree.ts";
import { systemClock } from "../../runtime/system_runtime.ts";
import { recoverWorkingDirectory } from "../../runtime/working_directory.ts";

export const CAN_GROUP = process.platform !== "win32";
/** The time between SIGTERM and SIGKILL. Another node takes over three seconds after this one has given up. */
const GRACE_MS = 2_000;
const POLL_INTERVAL_MS = 20;
/** The read ends when Marmot's end of the pipe closes, which the system does however Marmot exits. */
const WATCHDOG_SCRIPT = `read line; ${KILL_TREE_SCRIPT}`;
/** Replaces itself with the command once a line arrives, and exits if the pipe closes first. */
const PAUSE_SCRIPT = 'read __marmot_line <&3 && exec "$@" 3<&-';
const SHELL = "/bin/sh";

/**
 * Starts a process that runs the command only after `resume`, so that Marmot cannot be killed between starting the
 * command and guarding it. Returns undefined if there is no shell, or if it would drop a variable because of its name.
 */
export function spawnPaused(
  command: readonly string[],
  options: { readonly env: NodeJS.ProcessEnv; readonly detached: boolean; readonly cwd?: string },
): { readonly child: ChildProcess; readonly resume: () => void } | undefined {
  if (!CAN_GROUP || !existsSync(SHELL) || !Object.keys(options.env).every((name) => /^[a-z_]\w*$/i.test(name))) {
    return undefined;
  }
  const args = ["-c", PAUSE_SCRIPT, "marmot", ...command];
  const child = spawn(SHELL, args, { stdio: ["inherit", "inherit", "inherit", "pipe"], ...options });
  const resume = () => {
    const pipe = child.stdio[3] as Writable;
    // The write fails only if the process has ended, which its exit reports.
    pipe.on("error", () => {}).write("\n", () => pipe.destroy());
  };
  return { child, resume };
}

export class ProcessGuard implements AsyncDisposable {
  readonly tree: ProcessTree;
  private readonly watchdog: ChildProcess | undefined;
  private terminated: Promise<void> | undefined;
  private readonly terminate = () => this.terminated ??= terminate(this.tree);

  /** @param target a process ID, negated if the process leads a session */
  constructor(target: number, private readonly cancel: AbortSignal, log: Log) {
    this.tree = new ProcessTree(target);
    this.watchdog = CAN_GROUP ? startWatchdog(target, log) : undefined;
    if (cancel.aborted) void this.terminate();
    cancel.addEventListener("abort", this.terminate);
  }

  /** Call it once the process has exited. It stops what remains of its tree. */
  async [Symbol.asyncDispose](): Promise<void> {
    this.cancel.removeEventListener("abort", this.terminate);
    await (CAN_GROUP ? this.terminate() : this.terminated);
    if (this.watchdog?.pid && this.watchdog.exitCode === null) sendSignal(this.watchdog.pid, "SIGKILL");
  }
}

function startWatchdog(target: number, log: Log): ChildProcess | undefined {
  const warn = ({ message }: Error) =>
    log.warn("cannot start /bin/sh, so the application will keep running if Marmot is killed", { reason: message });
  try {
    recoverWorkingDirectory();
    const args = ["-c", WATCHDOG_SCRIPT, "marmot-watchdog", String(target)];
    return spawn(SHELL, args, { stdio: ["pipe", "ignore", "ignore"], detached: true }).once("error", warn);
  } catch (error) {
    // Deno throws some spawn errors synchronously.
    return void warn(error as Error);
  }
}

async function terminate(tree: ProcessTree): Promise<void> {
  const repeatUntilGone = (signal: NodeJS.Signals | 0) =>
    pollUntil(() => !tree.signal(signal), POLL_INTERVAL_MS, systemClock, NEVER, GRACE_MS);
  if (tree.signal("SIGTERM") && !await repeatUntilGone(0)) await repeatUntilGone("SIGKILL");
}
