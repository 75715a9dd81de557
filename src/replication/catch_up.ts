/** Waits until a node is in sync with its cluster. A load balancer asks every second, so no other node is involved. */
import { untilAborted } from "../core/async.ts";
import type { ChangeStream } from "../core/change_stream_interface.ts";
import { BrokerUnreachableError } from "../core/errors.ts";
import { pollUntil } from "../core/retry.ts";
import type { Clock } from "../core/runtime_interface.ts";
import { getReachedSequence } from "../state/status.ts";
import type { Replication } from "./replication.ts";

const POLL_INTERVAL_MS = 20;

/**
 * Resolves once the streams have the node's earlier commits, and the node has applied what they held at that time.
 * @throws BrokerUnreachableError
 */
export async function waitUntilInSync(replication: Replication, clock: Clock, signal: AbortSignal): Promise<void> {
  const { engine, link, migrations, captureScheduler } = replication;
  const until = (condition: () => boolean) => pollUntil(condition, POLL_INTERVAL_MS, clock, signal);
  if (link.broker === undefined) throw new BrokerUnreachableError("the node has not connected yet");
  await captureScheduler.waitForScan(signal);
  for (const [shard, stream] of link.broker.streams.entries()) {
    // Waiting for the acknowledgement instead would force a commit, which can fail the application's transaction.
    const publisher = engine.publishers[shard]!;
    for (let isReadBack = false; !isReadBack;) {
      await until(() => publisher.kind === "ready" && !migrations.isPublishing);
      const { epoch } = publisher;
      const hasRestarted = () => publisher.epoch !== epoch;
      const ends = [...engine.capture.listUnreadEnds(shard)];
      await until(() =>
        !engine.capture.hasUnread(shard) || ends.every(([table, seq]) => engine.capture.hasRead(shard, table, seq))
      );
      const sent = publisher.lastSent?.number ?? 0;
      await until(() => hasRestarted() || readLastReceived(replication, shard) >= sent);
      isReadBack = !hasRestarted();
    }
    const end = await untilAborted(readEnd(stream), signal);
    await until(() => getReachedSequence(replication.status().shards[shard]!) >= end);
  }
}

/** Returns the number of this node's last message that has come back from the stream. */
function readLastReceived({ engine: { nodeId, applier }, link }: Replication, shard: number): number {
  const queued = link.subscribers[shard]!.queue.findLast(({ message, verdict }) =>
    verdict.accepted && message.origin === nodeId
  );
  return (queued?.message ?? applier.getAcceptanceState(shard).get(nodeId))?.number ?? 0;
}

/** A broker that is cut off goes on answering for a while, with an outdated end. */
async function readEnd(stream: ChangeStream): Promise<number> {
  const [{ lastSequence }, replicas] = await Promise.all([stream.state(), stream.replicas?.()]);
  const hasMajority = replicas === undefined ||
    (replicas.some(({ isLeader }) => isLeader) &&
      2 * replicas.filter(({ state }) => state !== "away").length > replicas.length);
  if (!hasMajority) throw new BrokerUnreachableError(`the stream ${stream.name} has no majority of its brokers`);
  return lastSequence;
}
