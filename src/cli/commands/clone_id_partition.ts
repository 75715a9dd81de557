/** Reserves an ID partition for `marmot clone` through the source database's broker. */
import { errorMessage } from "../../core/errors.ts";
import type { EffectiveConfig } from "../../config/effective.ts";
import { laneForClone, type Taken } from "../../cluster/id_allocator.ts";
import type { Log } from "../../core/runtime_interface.ts";
import { systemRuntime } from "../../runtime/system_runtime.ts";
import { hex } from "../../wire/bytes.ts";
import { connectOwnBroker, QUIET } from "./connect.ts";

const TOKEN_BYTES = 8;

/** Returns the reserved partition, or undefined if no broker is known or the request fails. A failure is logged. */
export async function laneOfClone(
  given: EffectiveConfig,
  dbPath: string,
  log: Log,
  signal: AbortSignal,
): Promise<Taken | undefined> {
  const runtime = systemRuntime(QUIET);
  try {
    const broker = await connectOwnBroker(given, dbPath, signal);
    if (broker === undefined) return undefined;
    try {
      return await laneForClone(broker.registry, runtime, hex(runtime.random.bytes(TOKEN_BYTES)), signal);
    } finally {
      await broker.close();
    }
  } catch (error) {
    signal.throwIfAborted();
    log.warn("cannot reserve an ID partition for the clone", {
      reason: errorMessage(error),
    });
    return undefined;
  }
}
