/** The messages of several streams in one order: by their times, and those of a shard by its own order. */
import type { ChangeStream, StreamMessage } from "../../core/change_stream_interface.ts";
import type { Positions } from "./segment.ts";

/** Of all shards together, and of each at least, read at once, bytes */
const READ_BYTES = 4 * 1024 * 1024;
const LEAST_BYTES = 64 * 1024;

interface Said {
  readonly shard: number;
  readonly message: StreamMessage;
}

/**
 * What was said after `from`, up to these sequences.
 * @throws StreamGapError where a message is gone, and Error where none comes
 */
export async function* saidNext(
  streams: readonly ChangeStream[],
  from: Positions,
  to: readonly number[],
): AsyncGenerator<Said> {
  const maxBytes = Math.max(LEAST_BYTES, READ_BYTES / streams.length);
  const waiting: StreamMessage[][] = streams.map(() => []);
  const next = from.map(({ sequence }) => sequence + 1);
  for (;;) {
    for (const [shard, stream] of streams.entries()) {
      if (waiting[shard]!.length > 0 || next[shard]! > to[shard]!) continue;
      const read = await stream.read!({ from: next[shard]!, to: to[shard]!, maxBytes });
      if (read.length === 0) throw new Error(`nothing comes of ${stream.name} for now`);
      waiting[shard] = read;
      next[shard] = read.at(-1)!.sequence + 1;
    }
    const shard = earliest(waiting);
    if (shard < 0) return;
    yield { shard, message: waiting[shard]!.shift()! };
  }
}

/** @returns the shard whose next message is the oldest; -1 when there is none */
function earliest(waiting: readonly (readonly StreamMessage[])[]): number {
  let found = -1;
  for (const [shard, [message]] of waiting.entries()) {
    if (message !== undefined && (found < 0 || message.time < waiting[found]![0]!.time)) found = shard;
  }
  return found;
}
