/** Waits until a node is in sync with its cluster. A load balancer asks every second, so no other node is involved. */
import { untilAborted } from "../core/async.ts";
import { BrokerUnreachableError } from "../core/errors.ts";
import type { Replication } from "./replication.ts";

/**
 * Resolves once the streams have the node's earlier commits, and the node has applied what they held at that time.
 * @throws BrokerUnreachableError
 */
export async function waitUntilInSync(replication: Replication, signal: AbortSignal): Promise<void> {
  const { engine, link, migrations } = replication;
  const until = (condition: () => boolean) => replication.waitUntil(condition, signal);
  if (link.broker === undefined) throw new BrokerUnreachableError("the node has not connected yet");
  await replication.waitForScan(signal);
  for (const [shard, stream] of link.broker.streams.entries()) {
    // Waiting for the acknowledgement instead would force a commit, which can fail the application's transaction.
    const [publisher, subscriber] = [engine.publishers[shard]!, link.subscribers[shard]!];
    const getLastReceived = () => (subscriber.overflow?.acceptance ?? subscriber).origins.get(engine.nodeId);
    for (let isReadBack = false; !isReadBack;) {
      await until(() => publisher.kind === "ready" && !migrations.isPublishing);
      const { epoch } = publisher;
      const hasRestarted = () => publisher.epoch !== epoch;
      const ends = [...engine.capture.listUnreadEnds(shard)];
      await until(() =>
        !engine.capture.hasUnread(shard) || ends.every(([table, seq]) => engine.capture.hasRead(shard, table, seq))
      );
      const sent = publisher.lastSent?.number ?? 0;
      await until(() => hasRestarted() || (getLastReceived()?.number ?? 0) >= sent);
      isReadBack = !hasRestarted();
    }
    const { lastSequence, lacksMajority } = await untilAborted(stream.state(), signal);
    if (lacksMajority) throw new BrokerUnreachableError(`the stream ${stream.name} has no majority of its brokers`);
    await until(() => Math.max(engine.applier.cursor(shard).sequence, subscriber.postponedThrough) >= lastSequence);
  }
}
