/** A clone's lane of ids, from the broker that its source uses. */
import { errorMessage } from "../../core/errors.ts";
import type { EffectiveConfig } from "../../config/effective.ts";
import { laneForClone, type Taken } from "../../cluster/id_allocator.ts";
import type { Log } from "../../core/runtime_interface.ts";
import { systemRuntime } from "../../runtime/system_runtime.ts";
import { hex } from "../../wire/bytes.ts";
import { connectOwnBroker, QUIET } from "./connect.ts";

const TOKEN_BYTES = 8;

/** @returns undefined when the broker can't be asked, which is said */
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
    log.warn("the cluster can't be asked for ids of the clone's own", {
      reason: errorMessage(error),
    });
    return undefined;
  }
}
