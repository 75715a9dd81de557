/** Creates one JetStream stream per shard and validates existing streams, updating them only on request. */
import {
  DiscardPolicy,
  type JetStreamManager,
  RetentionPolicy,
  StorageType,
  type StreamConfig,
  type StreamInfo,
} from "@nats-io/jetstream";
import {
  DEFAULT_REPLICAS,
  DEFAULT_RETENTION_AGE_MS,
  DEFAULT_RETENTION_BYTES,
  DEFAULT_SHARDS,
  DEFAULT_STREAM_PREFIX,
  DEFAULT_SUBJECT_PREFIX,
} from "../core/defaults.ts";
import { EXIT, MarmotError } from "../core/errors.ts";
import type { Log, LogFields } from "../core/runtime_interface.ts";
import type { StreamsOptions } from "./options.ts";
import { failTo, JETSTREAM, jetStreamCode, wrapJetStreamError } from "./errors.ts";
import { buildAgeUpdate, MAX_AGE_KEY, readMaxAgeMs } from "./age_retention.ts";
import { isLimitedByDisk } from "./disk_retention.ts";
import { buildResumeUpdate } from "./stream_pause.ts";

const UNLIMITED = -1;
const UPDATE_FLAG = "--update-streams";
/**
 * Messages are sized so that a stream holds at least this many. A full stream drops its oldest message on every
 * publish, and a node that has not read that message stops.
 */
const MIN_MESSAGES_PER_STREAM = 8;
/** Below this message size, rows would be split into fragments whose overhead exceeds their content. */
export const MIN_MESSAGE_BYTES = 16 * 1024;

export const STREAM_DEFAULTS: StreamsOptions = {
  streamPrefix: DEFAULT_STREAM_PREFIX,
  subjectPrefix: DEFAULT_SUBJECT_PREFIX,
  shards: DEFAULT_SHARDS,
  replicas: DEFAULT_REPLICAS,
  retentionAgeMs: DEFAULT_RETENTION_AGE_MS,
  retentionBytes: DEFAULT_RETENTION_BYTES,
  updateStreams: false,
};

/** The desired configuration of one stream. */
export interface StreamPlan extends Pick<StreamsOptions, "replicas" | "retentionAgeMs" | "retentionBytes"> {
  readonly name: string;
  readonly subject: string;
  /** No size was configured, so a limit that a broker derived from its disk is accepted. */
  readonly hasDefaultSize?: boolean;
}

/** A setting of an existing stream that differs from the plan. */
interface Difference {
  readonly setting: string;
  readonly found: string;
  readonly wanted: string;
  /** True if the setting breaks Marmot's guarantees, so that a warning is not enough. */
  readonly harmful: boolean;
  /** The update that corrects the setting, or undefined if JetStream cannot change it. */
  readonly change: Partial<StreamConfig> | undefined;
}

/** Returns the maximum message size in bytes that a stream's limits allow. */
export function computeMaxMessageBytes(
  { max_bytes, max_msg_size }: Pick<StreamConfig, "max_bytes" | "max_msg_size">,
): number {
  const sizeLimit = max_bytes > 0 ? Math.floor(max_bytes / MIN_MESSAGES_PER_STREAM) : Infinity;
  return Math.min(sizeLimit, max_msg_size > 0 ? max_msg_size : Infinity);
}

/** Returns one plan per shard, in shard order. */
export function planStreams(options: StreamsOptions): StreamPlan[] {
  return Array.from({ length: options.shards }, (_, index) => ({
    name: `${options.streamPrefix}-${index + 1}`,
    subject: `${options.subjectPrefix}-${index + 1}`,
    replicas: options.replicas,
    retentionAgeMs: options.retentionAgeMs,
    retentionBytes: Math.floor(options.retentionBytes / options.shards),
  }));
}

/**
 * Creates missing streams and compares existing streams with their plans. With `update`, differences are corrected.
 * Without it, differences in retention and replicas are logged as warnings.
 * @param known the streams that have been looked up already, in the order of the plans
 * @throws MarmotError (refused) if a stream's settings break Marmot's guarantees
 * @throws MarmotError (broker) or BrokerUnreachableError if JetStream cannot create a stream
 */
export async function ensureStreams(
  manager: JetStreamManager,
  plans: readonly StreamPlan[],
  update: boolean,
  log: Log,
  known: readonly (StreamInfo | undefined)[] = [],
): Promise<void> {
  for (const [index, plan] of plans.entries()) {
    const existing = known[index] ?? await findStream(manager, plan.name) ?? await createStream(manager, plan, log);
    if (existing !== undefined) await reconcile(manager, existing, plan, update, log);
  }
}

/** Returns the stream's info, or undefined if the stream does not exist. */
export async function findStream(manager: JetStreamManager, name: string): Promise<StreamInfo | undefined> {
  try {
    return await manager.streams.info(name);
  } catch (error) {
    if (jetStreamCode(error) === JETSTREAM.streamNotFound) return undefined;
    throw wrapJetStreamError(`look up the stream ${name}`, error);
  }
}

/** Creates a stream. If another node concurrently created it with different settings, returns that stream's info. */
async function createStream(manager: JetStreamManager, plan: StreamPlan, log: Log): Promise<StreamInfo | undefined> {
  try {
    await manager.streams.add(buildStreamConfig(plan));
    log.debug("stream created", { stream: plan.name, subject: plan.subject, replicas: plan.replicas });
    return undefined;
  } catch (error) {
    const code = jetStreamCode(error);
    if (code === JETSTREAM.nameInUse) return await findStream(manager, plan.name);
    if (code === JETSTREAM.subjectOverlap) {
      throw new MarmotError(
        `Cannot create the stream ${plan.name}: another stream already uses the subject ${plan.subject}. ` +
          "Change --subject-prefix, or remove the subject from that stream.",
        EXIT.refused,
        { cause: error },
      );
    }
    throw wrapJetStreamError(`create the stream ${plan.name}`, error);
  }
}

/** The broker may remove messages only for the size limit, oldest first. The nodes enforce the age limit. */
function buildStreamConfig(plan: StreamPlan): Partial<StreamConfig> & { name: string } {
  return {
    name: plan.name,
    subjects: [plan.subject],
    storage: StorageType.File,
    retention: RetentionPolicy.Limits,
    discard: DiscardPolicy.Old,
    metadata: { [MAX_AGE_KEY]: String(plan.retentionAgeMs) },
    max_bytes: plan.retentionBytes,
    max_msgs: UNLIMITED,
    num_replicas: plan.replicas,
    allow_direct: true,
  };
}

async function reconcile(
  manager: JetStreamManager,
  info: StreamInfo,
  plan: StreamPlan,
  update: boolean,
  log: Log,
): Promise<void> {
  const differences = compareStream(info.config, plan);
  for (const difference of differences) {
    if (difference.harmful && (!update || difference.change === undefined)) {
      throw incompatibleStreamError(plan.name, difference);
    }
  }
  if (differences.length === 0) return;
  if (!update) {
    for (const difference of differences) {
      log.warn("stream setting differs from the configuration; left unchanged", {
        ...toLogFields(plan.name, difference),
        flag: UPDATE_FLAG,
      });
    }
    return;
  }
  const change: Partial<StreamConfig> = Object.assign({}, ...differences.map((difference) => difference.change));
  await manager.streams.update(plan.name, change).catch(failTo(`update the stream ${plan.name}`));
  for (const difference of differences) log.info("stream updated", toLogFields(plan.name, difference));
}

function toLogFields(stream: string, { setting, found, wanted }: Difference): LogFields {
  return { stream, setting, found, wanted };
}

function incompatibleStreamError(stream: string, { setting, found, wanted, change }: Difference): MarmotError {
  const advice = change === undefined
    ? "JetStream cannot change this setting. Change --stream-prefix, or delete the stream if it is unused."
    : `Use ${UPDATE_FLAG} to update the stream, or change --stream-prefix.`;
  return new MarmotError(
    `Cannot use the stream ${stream}: its ${setting} is ${found}, but must be ${wanted}. ${advice}`,
    EXIT.refused,
  );
}

/** Lists the differences from the plan, harmful ones first. A paused stream is compared by its saved settings. */
export function compareStream(found: StreamConfig, plan: StreamPlan): Difference[] {
  const config = { ...found, ...buildResumeUpdate(found) };
  return [...harmfulDifferences(config, plan), ...retentionDifferences({ ...config, metadata: found.metadata }, plan)];
}

function harmfulDifferences(config: StreamConfig, plan: StreamPlan): Difference[] {
  const differences: Difference[] = [];
  const requireSetting = (
    setting: string,
    found: string,
    wanted: string,
    change: Partial<StreamConfig> | undefined,
  ): void => {
    if (found !== wanted) differences.push({ setting, found, wanted, harmful: true, change });
  };
  const { discard } = config;
  requireSetting("subject", (config.subjects ?? []).join(", ") || "none", plan.subject, { subjects: [plan.subject] });
  requireSetting("retention policy", config.retention, RetentionPolicy.Limits, undefined);
  requireSetting("storage", config.storage, StorageType.File, undefined);
  requireSetting("discard policy", discard, DiscardPolicy.Old, { discard: DiscardPolicy.Old });
  requireSetting("no_ack", String(config.no_ack ?? false), "false", { no_ack: false });
  // Smaller limits are acceptable down to MIN_MESSAGE_BYTES, because messages are split to fit.
  if (computeMaxMessageBytes({ ...config, max_bytes: UNLIMITED }) < MIN_MESSAGE_BYTES) {
    requireSetting("max_msg_size", formatLimit(config.max_msg_size, "bytes"), "unlimited", {
      max_msg_size: UNLIMITED,
    });
  }
  if (computeMaxMessageBytes({ ...config, max_msg_size: UNLIMITED }) < MIN_MESSAGE_BYTES) {
    const minimum = `${formatLimit(MIN_MESSAGE_BYTES * MIN_MESSAGES_PER_STREAM, "bytes")} or more`;
    requireSetting("max_bytes", formatLimit(config.max_bytes, "bytes"), minimum, { max_bytes: plan.retentionBytes });
  }
  requireSetting("sealed", String(config.sealed ?? false), "false", undefined);
  requireSetting("mirror", config.mirror?.name ?? "none", "none", undefined);
  requireSetting("sources", config.sources?.map((source) => source.name).join(", ") || "none", "none", { sources: [] });
  requireSetting("subject transform", config.subject_transform?.dest ?? "none", "none", undefined);
  return differences;
}

function retentionDifferences(config: StreamConfig, plan: StreamPlan): Difference[] {
  const differences: Difference[] = [];
  const compare = (setting: string, found: string, wanted: string, change: Partial<StreamConfig>): void => {
    if (found !== wanted) differences.push({ setting, found, wanted, harmful: false, change });
  };
  const ageUpdate = buildAgeUpdate(config, plan.retentionAgeMs);
  const formatAge = (ms: number) => formatLimit(ms / 1_000, "s");
  compare("max_age", formatAge(readMaxAgeMs(config)), formatAge(plan.retentionAgeMs), ageUpdate);
  if (!plan.hasDefaultSize || !isLimitedByDisk(config)) {
    compare("max_bytes", formatLimit(config.max_bytes, "bytes"), formatLimit(plan.retentionBytes, "bytes"), {
      max_bytes: plan.retentionBytes,
    });
  }
  compare("max_msgs", formatLimit(config.max_msgs, "messages"), "unlimited", { max_msgs: UNLIMITED });
  compare("max_msgs_per_subject", formatLimit(config.max_msgs_per_subject, "messages"), "unlimited", {
    max_msgs_per_subject: UNLIMITED,
  });
  compare("replicas", String(config.num_replicas), String(plan.replicas), { num_replicas: plan.replicas });
  return differences;
}

function formatLimit(count: number | undefined, unit: "s" | "bytes" | "messages"): string {
  return count !== undefined && count > 0 ? `${count} ${unit}` : "unlimited";
}
