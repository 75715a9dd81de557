/** Reads a range of stream messages with a pull consumer, for callers that must limit how much they receive at once. */
import { AckPolicy, DeliverPolicy, jetstream, type JetStreamManager } from "@nats-io/jetstream";
import { nanos, nuid } from "@nats-io/transport-node";
import type { MessageRange, StreamMessage } from "../core/change_stream_interface.ts";
import { hedgedRequest } from "./hedged_request.ts";
import type { NatsLink } from "./connection.ts";

/** The server deletes a consumer this long after its client disappears. */
const INACTIVE_THRESHOLD_MS = 10_000;
/** Timeout of one fetch. The caller requests any remaining messages again. */
const FETCH_TIMEOUT_MS = 5_000;
/** Allowance for the subject and headers, which count toward a fetch's size limit. */
const MARGIN_BYTES = 4_096;
const NANOSECONDS_PER_MS = 1_000_000n;

/** Returns consecutive messages starting at `from`, or an empty array if none arrived in time. */
export async function readMessages(
  link: NatsLink,
  manager: JetStreamManager,
  stream: string,
  { from, to, maxBytes }: MessageRange,
): Promise<StreamMessage[]> {
  const config = {
    deliver_policy: DeliverPolicy.StartSequence,
    opt_start_seq: from,
    ack_policy: AckPolicy.None,
    inactive_threshold: nanos(INACTIVE_THRESHOLD_MS),
    mem_storage: true,
    num_replicas: 1,
  };
  const deleteConsumer = (name: string) => link.requestCleanup(() => manager.consumers.delete(stream, name));
  const name = await hedgedRequest(async () => {
    const name = `marmot_read_${nuid.next()}`;
    await link.request(() => manager.consumers.add(stream, { ...config, name }));
    return name;
  }, (late) => void deleteConsumer(late));
  try {
    return await link.request(async () => {
      const consumer = await jetstream(link.connection).consumers.get(stream, name);
      const messages: StreamMessage[] = [];
      let remainingBytes = maxBytes;
      for (let hasMore = true; hasMore && remainingBytes > 0;) {
        const countBefore = messages.length;
        hasMore = false;
        // A message larger than max_bytes would never be delivered.
        const max_bytes = Math.max(remainingBytes, link.maxPayload + MARGIN_BYTES);
        try {
          for await (const message of await consumer.fetch({ max_bytes, expires: FETCH_TIMEOUT_MS })) {
            // If the requested message has been deleted, the server starts at the next one.
            if (message.seq !== from + messages.length) return messages;
            const { data, seq, timestampNanos } = message;
            const bytes = new Uint8Array(data.buffer, data.byteOffset, data.byteLength);
            messages.push({ sequence: seq, time: Number(timestampNanos / NANOSECONDS_PER_MS), data: bytes });
            remainingBytes -= bytes.length;
            if (seq >= to) return messages;
          }
        } catch (error) {
          // A fetch also ends with an error when it reaches its limit of 100 messages or max_bytes.
          if (messages.length === countBefore) throw error;
          hasMore = true;
        }
      }
      return messages;
    });
  } finally {
    await deleteConsumer(name);
  }
}
