/** Computes the settings that temporarily make a stream reject publishes. Publishers retry until it is resumed. */
import { DiscardPolicy, type StreamConfig } from "@nats-io/jetstream";

/** The stream metadata key that stores the settings from before the pause. */
const SAVED_SETTINGS_KEY = "marmot_before";

type Limits = Pick<StreamConfig, "max_msgs" | "discard" | "metadata">;

/** Returns the update that pauses a stream by making it full without letting new messages evict old ones. */
export function buildPauseUpdate(config: StreamConfig): Limits {
  const { max_msgs, discard, metadata } = { ...config, ...buildResumeUpdate(config) };
  const saved = JSON.stringify({ max_msgs, discard });
  return { max_msgs: 1, discard: DiscardPolicy.New, metadata: { ...metadata, [SAVED_SETTINGS_KEY]: saved } };
}

/** Returns the update that resumes a paused stream, or an empty object if the stream is not paused. */
export function buildResumeUpdate({ metadata }: StreamConfig): Partial<Limits> {
  const saved = metadata?.[SAVED_SETTINGS_KEY];
  if (saved === undefined) return {};
  const { [SAVED_SETTINGS_KEY]: _, ...others } = metadata!;
  return { ...JSON.parse(saved), metadata: others };
}

export function isPaused({ metadata }: { readonly metadata?: StreamConfig["metadata"] | undefined }): boolean {
  return metadata?.[SAVED_SETTINGS_KEY] !== undefined;
}
