/** Computes the settings that temporarily make a stream reject publishes. Publishers retry until it is resumed. */
import { DiscardPolicy, type StreamConfig } from "@nats-io/jetstream";

/** The stream metadata key that stores the settings from before the pause. */
const BEFORE = "marmot_before";

type Limits = Pick<StreamConfig, "max_msgs" | "discard" | "metadata">;

/** Returns the update that pauses a stream by making it full without letting new messages evict old ones. */
export function held(config: StreamConfig): Limits {
  const { max_msgs, discard, metadata } = { ...config, ...released(config) };
  const before = JSON.stringify({ max_msgs, discard });
  return { max_msgs: 1, discard: DiscardPolicy.New, metadata: { ...metadata, [BEFORE]: before } };
}

/** Returns the update that resumes a paused stream, or an empty object if the stream is not paused. */
export function released({ metadata }: StreamConfig): Partial<Limits> {
  const before = metadata?.[BEFORE];
  if (before === undefined) return {};
  const { [BEFORE]: _, ...others } = metadata!;
  return { ...JSON.parse(before), metadata: others };
}
