/** The archiver's view of a stream, whose failures can be told apart from those of the store. */
import type { ChangeStream } from "../../../core/change_stream_interface.ts";
import { BrokerUnreachableError, errorMessage, MarmotError, StreamGapError } from "../../../core/errors.ts";

export type ArchivedStream = Pick<ChangeStream, "name" | "state" | "identity" | "read">;

/** A stream passes on its client's transient errors, such as timeouts. They become BrokerUnreachableError. */
export function markBrokerErrors(stream: ChangeStream): ArchivedStream {
  const rethrow = (cause: unknown): never => {
    if (cause instanceof MarmotError || cause instanceof StreamGapError) throw cause;
    throw new BrokerUnreachableError(`Cannot read the stream ${stream.name}: ${errorMessage(cause)}`, { cause });
  };
  return {
    name: stream.name,
    state: () => stream.state().catch(rethrow),
    identity: (sequence) => stream.identity(sequence).catch(rethrow),
    read: (range) => stream.read!(range).catch(rethrow),
  };
}
