/** Reads messages that a stream holds, so many at a time: for whoever stores them, and must not be sent more than it can put away. */
import { AckPolicy, DeliverPolicy, jetstream, type JetStreamManager } from "@nats-io/jetstream";
import { nanos, nuid } from "@nats-io/transport-node";
import type { MessageRange, StreamMessage } from "../core/change_stream_interface.ts";
import { askedAgain } from "./hedged_request.ts";
import type { NatsLink } from "./connection.ts";

/** The server forgets a consumer this long after its client vanished, ms */
const INACTIVE_THRESHOLD_MS = 10_000;
/** What has not come by then is asked for again, ms */
const EXPIRES_MS = 5_000;
/** of subject and headers, beside the data that a message may have */
const MARGIN_BYTES = 4_096;
const NANOSECONDS_IN_MS = 1_000_000n;

/** @returns in order, and from the first on without a gap; none when nothing came in time */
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
        // a message that is larger than what is asked for would never come
        const max_bytes = Math.max(left, link.maxPayload + MARGIN_BYTES);
        try {
          for await (const message of await consumer.fetch({ max_bytes, expires: EXPIRES_MS })) {
            // whoever is asked for one that is gone begins with the next
            if (message.seq !== from + read.length) return read;
            const { data, seq, timestampNanos } = message;
            const bytes = new Uint8Array(data.buffer, data.byteOffset, data.byteLength);
            read.push({ sequence: seq, time: Number(timestampNanos / NANOSECONDS_IN_MS), data: bytes });
            left -= bytes.length;
            if (seq >= to) return read;
          }
        } catch (error) {
          // a request ends so, too, when it has brought all it may: 100 messages, or as many bytes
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
