/**
 * Stores a database that only one node has in the broker, so that the other nodes can fetch it even if that node is
 * lost. It goes to the bucket for transfers, because the cache has a size limit and may be dropped.
 */
import { statSync } from "node:fs";
import { readRegistryClusterId } from "../../cluster/membership.ts";
import type { Broker } from "../../core/broker_interface.ts";
import { EXIT, MarmotError } from "../../core/errors.ts";
import { formatBytes } from "../../core/format.ts";
import { retry, type RetryPolicy } from "../../core/retry.ts";
import { findCachedSnapshot } from "../broker_cache.ts";
import { createSnapshot, type SnapshotOptions } from "../create.ts";
import { removeSnapshot } from "../manifest.ts";
import { withBrokerRetries } from "./retrying_store.ts";

/** The application is often still creating its tables, which spoils a snapshot. */
const ATTEMPTS = 10;
const RETRY_INTERVAL_MS = 500;
/** A temporary copy, its compacted form and the stored chunks. */
const COPIES_ON_DISK = 3;

/** Returns the ID of the newest snapshot in the bucket for transfers, if a new node can catch up from it. */
export async function findTransferredSnapshot(
  { registry, streams, handover }: Broker,
  signal: AbortSignal,
): Promise<string | undefined> {
  const cluster = await readRegistryClusterId(registry);
  return await findCachedSnapshot({ streams, newest: handover }, { cluster, from: [] }, signal);
}

/** Does nothing if the broker has a usable snapshot. @throws MarmotError */
export async function storeFirstSnapshot(
  broker: Broker,
  { dbPath, site, runtime, signal }: Pick<SnapshotOptions, "dbPath" | "site" | "runtime" | "signal">,
): Promise<void> {
  if (broker.handover === undefined || await findTransferredSnapshot(broker, signal) !== undefined) return;
  const failure = `Cannot store the new database ${dbPath} in the broker`;
  const neededBytes = COPIES_ON_DISK * statSync(dbPath).size;
  if (neededBytes > (await broker.freeBytes?.() ?? Infinity)) {
    const remedy = "Free some space, or remove the database from the command.";
    throw new MarmotError(`${failure}: that needs ${formatBytes(neededBytes)} of disk. ${remedy}`, EXIT.failure);
  }
  runtime.log.info("storing the new database in the broker for the other nodes");
  const store = withBrokerRetries(broker.handover, runtime.clock);
  const upload = async () => {
    const { id, settled } = await createSnapshot({ dbPath, site, store, runtime, signal });
    if (settled) return;
    await removeSnapshot(store, id, signal);
    throw new MarmotError(`${failure}: its tables are parked or being repaired. See \`marmot status\`.`, EXIT.refused);
  };
  const policy: RetryPolicy = (error, attempt) => {
    const isSpoiled = error instanceof MarmotError && error.exitCode === EXIT.refused;
    return isSpoiled && attempt + 1 < ATTEMPTS ? RETRY_INTERVAL_MS : undefined;
  };
  await retry(upload, policy, runtime.clock, signal);
}
