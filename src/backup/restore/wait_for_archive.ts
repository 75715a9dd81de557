/** Whether a store has what a running node has applied: it comes there some seconds later. */
import type { Clock } from "../../core/runtime_interface.ts";
import { openDatabase } from "../../sqlite/driver/connection.ts";
import { readPositions } from "../../sqlite/metadata/cursors.ts";
import { readFact } from "../../sqlite/catalog/internal_tables.ts";
import type { Store } from "../../core/store_interface.ts";
import { findMoment, reachedBy } from "./recovery_points.ts";

const LOOK_MS = 1_000;
/** A node that stores the changes for another one begins after half a minute */
const PATIENCE_MS = 90_000;

/** @returns false when the store does not get it: no node puts anything there */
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
