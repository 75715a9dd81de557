/** Handles the signals that tell a server to reload, reopen its logs or change its workers. They do not stop Marmot. */
import { closeSync, openSync } from "node:fs";
import process from "node:process";
import { setTimeout } from "node:timers";

const CONTROL_SIGNALS = ["SIGHUP", "SIGUSR1", "SIGUSR2"] as const;
/** Gunicorn, Puma and Sidekiq use these too. On a terminal, they keep their usual meaning. */
const TERMINAL_SIGNALS = ["SIGWINCH", "SIGTTIN", "SIGTTOU", "SIGTSTP"] as const;
/** Deno's own handler of a signal may run after the listeners. */
const DEBUGGER_DELAY_MS = 50;

/** @param handle `isHangup` is true if the signal means that Marmot's terminal has closed */
export function onControlSignal(handle: (name: NodeJS.Signals, isHangup: boolean) => void): void {
  if (process.platform === "win32") return void process.on("SIGHUP", () => handle("SIGHUP", true));
  closeDebuggerAfterSignal();
  const hadTerminal = hasTerminal();
  for (const name of [...CONTROL_SIGNALS, ...hadTerminal ? [] : TERMINAL_SIGNALS]) {
    process.on(name, () => handle(name, name === "SIGHUP" && hadTerminal && !hasTerminal()));
  }
}

/** For a node without an application. It must not handle SIGHUP on a terminal, because that would undo `nohup`. */
export function ignoreControlSignals(): void {
  if (process.platform === "win32") return;
  closeDebuggerAfterSignal();
  for (const name of CONTROL_SIGNALS) if (name !== "SIGHUP" || !hasTerminal()) process.on(name, () => {});
}

/**
 * `deno run` opens its debugger to all local users on SIGUSR1, even if the program handles that signal. It has no option
 * to prevent that. A debugger that the operator has opened with --inspect stays open.
 */
function closeDebuggerAfterSignal(): void {
  if (process.versions.deno === undefined) return;
  const inspector = process.getBuiltinModule("node:inspector");
  if (inspector.url() !== undefined) return;
  process.on("SIGUSR1", () => setTimeout(() => inspector.close(), DEBUGGER_DELAY_MS).unref());
}

function hasTerminal(): boolean {
  try {
    closeSync(openSync("/dev/tty", "r"));
    return true;
  } catch {
    return false;
  }
}
