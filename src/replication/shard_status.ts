/** How the shards of a node are doing: what subscriber, publisher and stream know together. */
import type { ChangeStream, StreamState } from "../core/change_stream_interface.ts";
import type { Engine } from "./engine.ts";
import { msSince } from "../core/problems.ts";
import type { ShardStatus } from "../state/status.ts";
import type { Subscriber } from "./stream/subscriber.ts";

interface Streams {
  readonly streams: readonly ChangeStream[];
  /** as they were known last */
  readonly states: ReadonlyMap<ChangeStream, StreamState>;
}

export function statusOfShards(
  { applier, publishers }: Engine,
  subscribers: readonly Subscriber[],
  { streams, states }: Streams,
): ShardStatus[] {
  return subscribers.map((subscriber, shard) => {
    const [publisher, stream] = [publishers[shard]!, streams[shard]!];
    const causes = [subscriber.stopped, subscriber.failing, publisher.failing];
    const stopped = causes.find(({ reason }) => reason !== undefined)?.reason ?? null;
    const cursor = applier.cursor(shard).sequence;
    const state = states.get(stream);
    // a node that catches up receives only so much ahead
    const end = Math.max(cursor, subscriber.received, state?.lastSequence ?? 0);
    const [next] = subscriber.queue;
    const behindSeconds = next === undefined ? 0 : Math.max(0, Math.round(msSince(next.time) / 1_000));
    const size = state === undefined ? {} : { bytes: state.bytes, maxBytes: state.maxBytes };
    return { stream: stream.name, cursor, end, publisher: publisher.kind, stopped, behindSeconds, ...size };
  });
}
