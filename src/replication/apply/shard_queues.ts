/** Determines the order in which a transaction applies the queued messages of several shards. */
import type { Delivery } from "../../wire/acceptance.ts";

/** The queued messages of each shard, in stream order. Shards are in round-robin order, and no queue is empty. */
export type Queues = ReadonlyMap<number, readonly Delivery[]>;

/**
 * Returns the non-empty queues, starting at `firstShard`. The start rotates because a transaction may have time for
 * only a few messages.
 */
export function fromTurn(queues: readonly (readonly Delivery[])[], turn: number): Queues {
  const waiting = new Map<number, readonly Delivery[]>();
  for (let place = 0; place < queues.length; place++) {
    const shard = (turn + place) % queues.length;
    if (queues[shard]!.length > 0) waiting.set(shard, queues[shard]!);
  }
  return waiting;
}

/**
 * Yields one message from each shard in rotation. Changes that were captured together are thus applied together, and
 * their log entries are neighbors in the file. The last part of a multipart batch must come first in its transaction.
 * If it would come later, its shard waits for the next transaction.
 */
export function* inTurn(queues: Queues): Generator<[shard: number, delivery: Delivery]> {
  const left = new Map(queues);
  let isFirst = true;
  for (let place = 0; left.size > 0; place++) {
    for (const [shard, deliveries] of left) {
      const delivery = deliveries[place];
      if (delivery === undefined || (!isFirst && endsParts(delivery))) {
        left.delete(shard);
        continue;
      }
      yield [shard, delivery];
      isFirst = false;
    }
  }
}

function endsParts({ message, verdict }: Delivery): boolean {
  return verdict.accepted && message.last && message.part > 1;
}
