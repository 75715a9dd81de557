/**
 * Reports the service's state to systemd. Neither Deno nor Bun can send to a Unix datagram socket, so this runs
 * `systemd-notify`, which requires `NotifyAccess=all` in the unit.
 */
import { execFile } from "node:child_process";
import { env } from "node:process";
import { errorMessage } from "../core/errors.ts";
import type { Log } from "../core/runtime_interface.ts";
import { recoverWorkingDirectory } from "./working_directory.ts";

const NOTIFY_TIMEOUT_MS = 10_000;

export interface ServiceManager {
  readonly isListening: boolean;
  /** Reports that the service has started. `status` is one line for `systemctl status`. */
  ready(status: string): void;
  stopping(): void;
}

/** Returns a notifier that does nothing unless NOTIFY_SOCKET is set. */
export function createServiceManager(log: Log): ServiceManager {
  const socket = env.NOTIFY_SOCKET;
  const send = (...assignments: string[]) => {
    if (socket !== undefined && socket !== "") notify(socket, assignments, log);
  };
  return {
    isListening: Boolean(socket),
    ready: (status) => send("READY=1", `STATUS=${status}`),
    stopping: () => send("STOPPING=1", "STATUS=Stopping"),
  };
}

function notify(socket: string, assignments: readonly string[], log: Log): void {
  const logFailure = (error: unknown) => {
    log.warn("cannot notify systemd; check that systemd-notify is in PATH", {
      reason: errorMessage(error),
    });
  };
  const environment = { NOTIFY_SOCKET: socket, PATH: env.PATH ?? "/usr/bin:/bin" };
  // Deno throws some spawn errors at once instead of passing them to the callback.
  try {
    recoverWorkingDirectory();
    execFile("systemd-notify", assignments, { env: environment, timeout: NOTIFY_TIMEOUT_MS }, (error) => {
      if (error !== null) logFailure(error);
    });
  } catch (error) {
    logFailure(error);
  }
}
