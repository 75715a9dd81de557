/** Determines the order in which a transaction applies the queued messages of several shards. */
import type { Delivery } from "../../wire/acceptance.ts";

/** The queued messages of each shard, in stream order. Shards are in round-robin order, and no queue is empty. */
export type ShardQueues = ReadonlyMap<number, readonly Delivery[]>;

/**
 * Returns the non-empty queues, starting at `firstShard`. The start rotates because a transaction may have time for
 * only a few messages.
 */
export function rotateQueues(queues: readonly (readonly Delivery[])[], firstShard: number): ShardQueues {
  const rotated = new Map<number, readonly Delivery[]>();
  for (let index = 0; index < queues.length; index++) {
    const shard = (firstShard + index) % queues.length;
    if (queues[shard]!.length > 0) rotated.set(shard, queues[shard]!);
  }
  return rotated;
}

/**
 * Yields one message from each shard in rotation. Changes that were captured together are thus applied together, and
 * their log entries are neighbors in the file. The last part of a multipart batch must come first in its transaction.
 * If it would come later, its shard waits for the next transaction.
 */
export function* interleaveQueues(queues: ShardQueues): Generator<[shard: number, delivery: Delivery]> {
  const remaining = new Map(queues);
  let isFirst = true;
  for (let index = 0; remaining.size > 0; index++) {
    for (const [shard, deliveries] of remaining) {
      const delivery = deliveries[index];
      if (delivery === undefined || (!isFirst && completesMultipartBatch(delivery))) {
        remaining.delete(shard);
        continue;
      }
      yield [shard, delivery];
      isFirst = false;
    }
  }
}

function completesMultipartBatch({ message, verdict }: Delivery): boolean {
  return verdict.accepted && message.last && message.part > 1;
}
