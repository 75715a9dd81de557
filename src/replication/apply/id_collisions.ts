/** Stops apply before an insert whose ID this node has generated too, until a job has moved the local row. */
import type { InstalledState } from "../../sqlite/install/installed_state.ts";
import type { Delivery } from "../../wire/acceptance.ts";
import { type Change, OP_INSERT } from "../../wire/change.ts";
import { areSeparateInserts, readIdOrigin } from "../../wire/id_origin.ts";
import { extractKey, type WriteTarget } from "./table_mapping.ts";
import type { ApplyTransaction } from "./transaction.ts";

export class IdCollisionError extends Error {
  constructor(readonly delivery: Delivery) {
    super("another insert has the ID of a pending one");
  }
}

export interface CollisionHandler {
  /** The messages for which the job has run. Their remaining collisions are ordinary conflicts. */
  readonly examined: WeakSet<Delivery>;
  /** Called when all earlier messages have been applied. */
  request(delivery: Delivery): void;
}

/** @param hasPendingMigration true if an image will publish the rows that were inserted without triggers */
export function hasCollision(
  tx: ApplyTransaction,
  changes: readonly Change[],
  { local, mapping }: WriteTarget,
  { ids }: InstalledState,
  hasPendingMigration: boolean,
): boolean {
  const origins = ids?.getOrigins(local.table.name);
  const gap = hasPendingMigration ? tx.uncaptured.getRows(local.table.name) : undefined;
  const isUncaptured = gap?.findGap() && gap.createInsertTest();
  if (origins === undefined || (tx.getPendingRows(local) === undefined && isUncaptured === undefined)) return false;
  return changes.some((change) => {
    const origin = readIdOrigin(change);
    if (origin === "chosen") return false;
    const key = extractKey(change, mapping);
    const hasEntry = tx.getPendingRows(local)?.findWholeEntry(key) !== undefined;
    if (isUncaptured?.(key) && (hasEntry || local.writer.read(key) !== undefined)) return true;
    return hasEntry &&
      local.pending.listEntries(key).some((seq) =>
        local.log.readStoredOp(seq) === OP_INSERT && areSeparateInserts(origins.find(seq), origin)
      );
  });
}
