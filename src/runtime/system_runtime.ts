/** Implements `Runtime` with the system's monotonic clock, random number generator and file system events. */
import { randomBytes } from "node:crypto";
import { getOrCreate } from "../core/maps.ts";
import type { Clock, Log, Runtime } from "../core/runtime_interface.ts";
import { FileCommitSync } from "./commit_sync.ts";
import { watchDatabase } from "./file_watcher.ts";
import { answerRequests } from "./request_file.ts";
import { watchFileOpens } from "./file_open_watcher.ts";
import { openTransactions } from "./open_transactions.ts";

export const systemClock: Clock = { now: () => performance.now(), sleep };

/** Returns the runtime for a real process, which logs to `log`. */
export function systemRuntime(log: Log): Runtime {
  // Linux reports a failed write only once, so all callers must share the record of it.
  const syncs = new Map<string, FileCommitSync>();
  return {
    log,
    random: { bytes: (length) => randomBytes(length) },
    clock: systemClock,
    watch: watchDatabase,
    answerRequests,
    createCommitSync: (dbPath) => getOrCreate(syncs, dbPath, () => new FileCommitSync(dbPath)),
    openTransactions,
    openings: watchFileOpens,
  };
}

/** Sleeps for `ms`. If `ms` is zero or less, it yields to the event loop without a timer's minimum delay of 1 ms. */
function sleep(ms: number, signal: AbortSignal): Promise<void> {
  if (signal.aborted) return Promise.reject(signal.reason);
  const { promise, resolve, reject } = Promise.withResolvers<void>();
  if (ms <= 0) {
    setImmediate(resolve);
    return promise;
  }
  const abort = () => {
    clearTimeout(timer);
    reject(signal.reason);
  };
  // Timers round down, and a caller that wakes just before its deadline would have to sleep again.
  const timer = setTimeout(() => {
    signal.removeEventListener("abort", abort);
    resolve();
  }, Math.ceil(ms));
  signal.addEventListener("abort", abort, { once: true });
  return promise;
}
