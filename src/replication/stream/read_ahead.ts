/** Reads a stream without applying it. */
import type { ChangeStream, StreamMessage } from "../../core/change_stream_interface.ts";
import type { Message } from "../../wire/change.ts";
import { decodeMessage } from "../../wire/message_codec.ts";

const READ_BATCH_BYTES = 1024 * 1024;

export async function* readMessages(
  stream: ChangeStream,
  from: number,
  to: number,
): AsyncGenerator<StreamMessage & { readonly message: Message }> {
  while (from <= to) {
    const messages = await stream.read!({ from, to, maxBytes: READ_BATCH_BYTES });
    if (messages.length === 0) throw new Error(`timed out reading ${stream.name}`);
    for (const stored of messages) yield { ...stored, message: decodeMessage(stored.data) };
    from = messages.at(-1)!.sequence + 1;
  }
}

/**
 * Returns the sequence of the last changes that a node has published from a later epoch or cursor than its file has, or
 * 0. They show that the file is an older copy. A stream with a gap after the cursor is not read.
 */
export async function findLaterChanges(stream: ChangeStream, cursor: number, node: string, epoch = 0): Promise<number> {
  const { firstSequence, lastSequence } = await stream.state();
  if (stream.read === undefined || firstSequence > cursor + 1) return 0;
  let found = 0;
  for await (const { sequence, message } of readMessages(stream, cursor + 1, lastSequence)) {
    const isLater = message.epoch > epoch || message.base > cursor;
    if (message.origin === node && isLater && message.frame.length > 0) found = sequence;
  }
  return found;
}
