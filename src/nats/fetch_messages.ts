/** Reads a range of stream messages with a pull consumer, for callers that must limit how much they receive at once. */
import { AckPolicy, DeliverPolicy, jetstream, type JetStreamManager } from "@nats-io/jetstream";
import { nanos, nuid } from "@nats-io/transport-node";
import type { MessageRange, StreamMessage } from "../core/change_stream_interface.ts";
import { askedAgain } from "./hedged_request.ts";
import type { NatsLink } from "./connection.ts";

/** The server deletes a consumer this long after its client disappears. */
const INACTIVE_THRESHOLD_MS = 10_000;
/** Timeout of one fetch. The caller requests any remaining messages again. */
const EXPIRES_MS = 5_000;
/** Allowance for the subject and headers, which count toward a fetch's size limit. */
const MARGIN_BYTES = 4_096;
const NANOSECONDS_IN_MS = 1_000_000n;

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
  const forget = (name: string) => link.farewell(() => manager.consumers.delete(stream, name));
  const name = await askedAgain(async () => {
    const name = `marmot_read_${nuid.next()}`;
    await link.request(() => manager.consumers.add(stream, { ...config, name }));
    return name;
  }, (late) => void forget(late));
  try {
    return await link.request(async () => {
      const consumer = await jetstream(link.connection).consumers.get(stream, name);
      const read: StreamMessage[] = [];
      let left = maxBytes;
      for (let isMore = true; isMore && left > 0;) {
        const before = read.length;
        isMore = false;
        // A message larger than max_bytes would never be delivered.
        const max_bytes = Math.max(left, link.maxPayload + MARGIN_BYTES);
        try {
          for await (const message of await consumer.fetch({ max_bytes, expires: EXPIRES_MS })) {
            // If the requested message has been deleted, the server starts at the next one.
            if (message.seq !== from + read.length) return read;
            const { data, seq, timestampNanos } = message;
            const bytes = new Uint8Array(data.buffer, data.byteOffset, data.byteLength);
            read.push({ sequence: seq, time: Number(timestampNanos / NANOSECONDS_IN_MS), data: bytes });
            left -= bytes.length;
            if (seq >= to) return read;
          }
        } catch (error) {
          // A fetch also ends with an error when it reaches its limit of 100 messages or max_bytes.
          if (read.length === before) throw error;
          isMore = true;
        }
      }
      return read;
    });
  } finally {
    await forget(name);
  }
}
