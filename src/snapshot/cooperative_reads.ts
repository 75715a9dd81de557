/** Paces a long read of a live database. */
import { setImmediate as yieldToEventLoop } from "node:timers/promises";
import type { Log, Runtime } from "../core/runtime_interface.ts";
import type { RunRead } from "../sqlite/copy/table_states.ts";
import { retryDatabase } from "../sqlite/driver/retry.ts";

/** Returns a RunRead that lets replication proceed between reads. */
export function cooperativeReads(
  path: string,
  runtime: Pick<Runtime, "clock" | "log">,
  signal: AbortSignal,
  pause: () => Promise<unknown> = yieldToEventLoop,
): RunRead {
  // Waiting for a lock is routine here, and replication already reports a lock that is held for too long.
  const debug: Log["debug"] = (message, fields) => runtime.log.debug(message, fields);
  const quiet = { clock: runtime.clock, log: { debug, info: debug, warn: debug, error: debug } };
  return async (read) => {
    await pause();
    signal.throwIfAborted();
    return await retryDatabase(read, path, quiet, signal);
  };
}
