/** Keeps what is published out of a stream for a moment: publishers try again. */
import { DiscardPolicy, type StreamConfig } from "@nats-io/jetstream";

/** among a stream's metadata, what it had before */
const BEFORE = "marmot_before";

type Limits = Pick<StreamConfig, "max_msgs" | "discard" | "metadata">;

/** @returns what to change so that a stream takes nothing: it is full, and drops none of its messages for new ones */
export function held(config: StreamConfig): Limits {
  const { max_msgs, discard, metadata } = { ...config, ...released(config) };
  const before = JSON.stringify({ max_msgs, discard });
  return { max_msgs: 1, discard: DiscardPolicy.New, metadata: { ...metadata, [BEFORE]: before } };
}

/** @returns what to change so that it is as before; nothing for a stream that is not held */
export function released({ metadata }: StreamConfig): Partial<Limits> {
  const before = metadata?.[BEFORE];
  if (before === undefined) return {};
  const { [BEFORE]: _, ...others } = metadata!;
  return { ...JSON.parse(before), metadata: others };
}
