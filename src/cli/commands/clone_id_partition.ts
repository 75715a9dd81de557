/** Reserves an ID partition for `marmot clone` through the source database's broker. */
import { errorMessage } from "../../core/errors.ts";
import type { EffectiveConfig } from "../../config/effective.ts";
import { allocateClonePartition, type PartitionAssignment } from "../../cluster/id_allocator.ts";
import type { Log } from "../../core/runtime_interface.ts";
import { systemRuntime } from "../../runtime/system_runtime.ts";
import { bytesToHex } from "../../wire/bytes.ts";
import { connectNodeBroker, SILENT_LOG } from "./connect.ts";

const TOKEN_BYTES = 8;

/** Returns the reserved partition, or undefined if no broker is known or the request fails. A failure is logged. */
export async function reserveClonePartition(
  effective: EffectiveConfig,
  dbPath: string,
  log: Log,
  signal: AbortSignal,
): Promise<PartitionAssignment | undefined> {
  const runtime = systemRuntime(SILENT_LOG);
  try {
    const broker = await connectNodeBroker(effective, dbPath, signal);
    if (broker === undefined) return undefined;
    try {
      return await allocateClonePartition(
        broker.registry,
        runtime,
        bytesToHex(runtime.random.bytes(TOKEN_BYTES)),
        signal,
      );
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
