/**
 * Summarizes the messages that a node has accepted from a shard. All nodes apply a stream in the same order, so for any
 * two nodes that follow it, one vector dominates the other.
 */
import type { Database } from "../core/database_interface.ts";
import { Cursors } from "../sqlite/metadata/cursors.ts";
import type { Seen } from "../wire/acceptance.ts";

/** The last accepted message from each origin, keyed by node ID. */
export type Accepted = Readonly<Record<string, Seen>>;

export function acceptedBy(db: Database, shard: number): Accepted {
  return Object.fromEntries(new Cursors(db).readOrigins(shard));
}

/** Returns true if `own` includes every message that `other` includes. */
export function knows(own: Accepted, other: Accepted): boolean {
  return Object.entries(other).every(([origin, { nonce, epoch, number }]) => {
    const here = own[origin];
    if (here === undefined || here.epoch !== epoch) return here !== undefined && here.epoch > epoch;
    return here.nonce === nonce && here.number >= number;
  });
}
