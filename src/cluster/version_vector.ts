/** What a node has accepted of a shard. All nodes apply one order, so of two of them one has all that the other has. */
import type { Database } from "../core/database_interface.ts";
import { Cursors } from "../sqlite/metadata/cursors.ts";
import type { Seen } from "../wire/acceptance.ts";

/** The last message of each origin. */
export type Accepted = Readonly<Record<string, Seen>>;

export function acceptedBy(db: Database, shard: number): Accepted {
  return Object.fromEntries(new Cursors(db).readOrigins(shard));
}

/** Whether a node that has accepted `own` has all that another one had. */
export function knows(own: Accepted, other: Accepted): boolean {
  return Object.entries(other).every(([origin, { nonce, epoch, number }]) => {
    const here = own[origin];
    if (here === undefined || here.epoch !== epoch) return here !== undefined && here.epoch > epoch;
    return here.nonce === nonce && here.number >= number;
  });
}
