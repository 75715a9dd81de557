/** Waits for the archive, which lags by a few seconds, to catch up with a running node. */
import type { Clock } from "../../core/runtime_interface.ts";
import { openDatabase } from "../../sqlite/driver/connection.ts";
import { readPositions } from "../../sqlite/metadata/cursors.ts";
import { readFact } from "../../sqlite/catalog/internal_tables.ts";
import type { Store } from "../../core/store_interface.ts";
import { findMoment, reachedBy } from "./recovery_points.ts";

const LOOK_MS = 1_000;
/** Allows for a failover: another node takes over archiving only after the 30-second lease expires. */
const PATIENCE_MS = 90_000;

/** Waits until the store has every change that the database has applied. Returns false on timeout. */
export async function untilStored(store: Store, dbPath: string, clock: Clock, signal: AbortSignal): Promise<boolean> {
  const db = openDatabase(dbPath, { readOnly: true });
  const wanted = readPositions(db);
  const cluster = readFact(db, "cluster");
  db.close();
  for (const until = clock.now() + PATIENCE_MS; clock.now() < until;) {
    const there = reachedBy(await findMoment(store, { cluster }, signal));
    if ([...wanted].every(([shard, { sequence }]) => (there[shard] ?? 0) >= sequence)) return true;
    await clock.sleep(LOOK_MS, signal);
  }
  return false;
}
