/** Removes what transfers have left in the broker. Older receivers and killed nodes never report that they are done. */
import { readNodeReports } from "../../cluster/node_directory.ts";
import { runTask } from "../../core/task_runner.ts";
import type { Broker } from "../../core/broker_interface.ts";
import type { Runtime } from "../../core/runtime_interface.ts";
import { RESERVED_BYTES } from "../create.ts";
import { CHUNKS_DIRECTORY, readManifests, removeSnapshot } from "../manifest.ts";

const CHECK_INTERVAL_MS = 600_000;
/** Enough to download a chunk at 256 kbit/s. It is not granted while the disk is nearly full. */
const CHUNK_TIME_MS = 150_000;
const MAX_AGE_MS = 24 * 3_600_000;

/** Runs until the signal is aborted. */
export async function expireTransfers(
  broker: Pick<Broker, "handover" | "registry" | "freeBytes">,
  { clock, log }: Pick<Runtime, "clock" | "log">,
  signal: AbortSignal,
): Promise<void> {
  const { handover, registry } = broker;
  if (handover === undefined || registry.isDevice) return;
  let firstSeen = new Map<string, number>();
  const removeExpired = async () => {
    const seen = new Map<string, number>();
    const isFull = (await broker.freeBytes?.() ?? Infinity) < RESERVED_BYTES;
    for (const id of await handover.list(CHUNKS_DIRECTORY, signal)) {
      const names = await handover.list(`${CHUNKS_DIRECTORY}/${id}`, signal);
      const state = [id, ...names].join();
      seen.set(state, firstSeen.get(state) ?? clock.now());
      const downloadMs = isFull ? 0 : Math.min(MAX_AGE_MS, names.length * CHUNK_TIME_MS);
      if (clock.now() - seen.get(state)! < CHECK_INTERVAL_MS + downloadMs) continue;
      // See `storeFirstSnapshot`.
      const newest = (await readManifests(handover, signal)).manifests.at(-1);
      const isOnlyCopy = newest?.id === id && newest.site !== undefined && (await readNodeReports(registry)).length < 2;
      if (!isOnlyCopy) await removeSnapshot(handover, id, signal);
    }
    firstSeen = seen;
  };
  // The NATS account may forbid the bucket, so a failure is no problem, and waits for the next check.
  const run = () =>
    removeExpired().catch((error) => log.debug("cannot remove old transfers", { error: String(error) }));
  const task = { name: "remove old transfers", intervalMs: CHECK_INTERVAL_MS, startsAsleep: true, run };
  await runTask(task, { runtime: { clock, log }, signal });
}
