/** Waits for the archive, which lags by a few seconds, to catch up with a running node. */
import type { Clock } from "../../../core/runtime_interface.ts";
import { openDatabase } from "../../../sqlite/driver/connection.ts";
import { readPositions } from "../../../sqlite/metadata/cursors.ts";
import { readMetadata } from "../../../sqlite/catalog/internal_tables.ts";
import type { Store } from "../../../core/store_interface.ts";
import { finalSequences, findRecoveryPoint } from "./recovery_points.ts";

const POLL_INTERVAL_MS = 1_000;
/** Allows for a failover: another node takes over archiving only after the 30-second lease expires. */
const STALL_TIMEOUT_MS = 90_000;

/**
 * Waits until the store has every change that the database has applied. Returns false if the archive stalls.
 * @param ends a further sequence to wait for on each shard
 */
export async function waitForArchive(
  store: Store,
  dbPath: string,
  clock: Clock,
  signal: AbortSignal,
  ends: readonly number[] = [],
): Promise<boolean> {
  const { cursors, cluster } = readAppliedState(dbPath);
  let previous: string | undefined;
  for (let deadline = clock.now() + STALL_TIMEOUT_MS; clock.now() < deadline;) {
    const archived = finalSequences(await findRecoveryPoint(store, { cluster }, signal));
    if ([...cursors].every(([shard, { sequence }]) => (archived[shard] ?? 0) >= Math.max(sequence, ends[shard] ?? 0))) {
      return true;
    }
    if (String(archived) !== previous) deadline = clock.now() + STALL_TIMEOUT_MS;
    previous = String(archived);
    await clock.sleep(POLL_INTERVAL_MS, signal);
  }
  return false;
}

function readAppliedState(dbPath: string) {
  using db = openDatabase(dbPath, { readOnly: true });
  return { cursors: readPositions(db), cluster: readMetadata(db, "cluster") };
}
