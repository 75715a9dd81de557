/** Keeps a restored database away from the IDs that its former cluster may still assign. See docs/internals/ids.md. */
import type { Database } from "../../core/database_interface.ts";
import { FORMER_PARTITION_KEY, hasInternalTables, readMetadata } from "../catalog/internal_tables.ts";
import { openDatabase } from "../driver/connection.ts";
import { countMarginIds, type IdBlocks, isConsecutive, RESERVE_SLOTS } from "./id_blocks.ts";
import { isAutoincrement, readCapturedTables, readNextIds } from "./id_partitions.ts";
import { MANAGED_ID_LIMIT, readTriggerBlocks } from "./id_triggers.ts";
import { hadPeers } from "./peers.ts";

/** Returns the partition of the node that took a snapshot. Call it before a replay, which removes the ID triggers. */
export function readFormerBlocks(path: string): IdBlocks | undefined {
  using db = openDatabase(path);
  const stored = hasInternalTables(db) ? readMetadata(db, FORMER_PARTITION_KEY) : undefined;
  return stored === undefined ? readTriggerBlocks(db) : JSON.parse(stored);
}

/**
 * Raises the counters as if the other members had been forgotten. Call it in a transaction.
 * @returns the new cluster's reserve slot, if the former one had consecutive IDs
 */
export function skipFormerIds(db: Database, former: IdBlocks): number | undefined {
  if (!hadPeers(db)) return former.reserveSlot;
  const nextIds = readNextIds(db);
  for (const { name } of readCapturedTables(db).tables.filter(isAutoincrement)) {
    const highest = (nextIds.get(name) ?? 1n) - 1n;
    if (isConsecutive(highest, former) || highest >= MANAGED_ID_LIMIT) continue;
    db.prepare("DELETE FROM main.sqlite_sequence WHERE name = ?").run(name);
    db.prepare("INSERT INTO main.sqlite_sequence VALUES (?, ?)").run(name, highest + countMarginIds(former, true));
  }
  // Members that joined later than this node may have the slots that follow its own.
  return former.consecutiveBelow && ((former.reserveSlot ?? 0) + RESERVE_SLOTS / 2) % RESERVE_SLOTS;
}
