/**
 * Summarizes the messages that a node has accepted from a shard. All nodes apply a stream in the same order, so for any
 * two nodes that follow it, one vector dominates the other.
 */
import type { Database } from "../core/database_interface.ts";
import { CursorStore } from "../sqlite/metadata/cursors.ts";
import type { LastAccepted } from "../wire/acceptance.ts";

/** The last accepted message from each origin, keyed by node ID. */
export type VersionVector = Readonly<Record<string, LastAccepted>>;

export function readVersionVector(db: Database, shard: number): VersionVector {
  return Object.fromEntries(new CursorStore(db).readOrigins(shard));
}

/** Returns true if `own` includes every message that `other` includes. */
export function dominates(own: VersionVector, other: VersionVector): boolean {
  return Object.entries(other).every(([origin, { nonce, epoch, number }]) => {
    const local = own[origin];
    if (local === undefined || local.epoch !== epoch) return local !== undefined && local.epoch > epoch;
    return local.nonce === nonce && local.number >= number;
  });
}
