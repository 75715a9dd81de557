/**
 * Copies all streams from one server to another server or cluster. Sequences and timestamps are preserved, because
 * nodes compare them. No client may publish to the streams during the copy.
 */
import {
  type JetStreamManager,
  jetstreamManager,
  type StreamConfig,
  type StreamInfo,
  type StreamState,
} from "@nats-io/jetstream";
import { createInbox, errors, type Msg, type NatsConnection, type Subscription } from "@nats-io/transport-node";
import { createAuthenticator } from "../../nats/credentials.ts";
import { isExpendable } from "../../nats/object_store.ts";
import type { EmbeddedServer } from "../server/supervisor.ts";
import { findStream } from "../../nats/stream_setup.ts";
import { connectTransport } from "../../nats/transport.ts";
import { pollUntil, retry, type RetryPolicy } from "../../core/retry.ts";
import { systemClock } from "../../runtime/system_runtime.ts";

const API_TIMEOUT_MS = 10_000;
const CHUNK_BYTES = 256 * 1024;
/** The time limit for receiving a chunk or its acknowledgement. It allows for a slow disk. */
const CHUNK_TIMEOUT_MS = 30_000;
const RETRY_TIMEOUT_MS = 15_000;
const RETRY_DELAY_MS = 50;
/** A restored stream elects its leader only after all of its data has arrived. */
const LEADER_TIMEOUT_MS = 30_000;
const LEADER_POLL_INTERVAL_MS = 100;
/** The total duration is not estimated until the copy has run this long. */
const ESTIMATE_AFTER_MS = 20_000;
/** The highest compression ratio assumed. Chunks are compressed, but only the streams' uncompressed size is known. */
const MAX_COMPRESSION_RATIO = 4;

export interface JetStreamSession {
  readonly connection: NatsConnection;
  readonly manager: JetStreamManager;
}

/** Connects to a broker as its own user. It does not reconnect, because a copy cannot survive a server restart. */
export async function openJetStreamSession({ url, credentialsFile }: EmbeddedServer): Promise<JetStreamSession> {
  const authenticator = createAuthenticator({ kind: "credentials", file: credentialsFile }, []);
  const options = authenticator === undefined ? {} : { authenticator };
  const name = "marmot streams";
  const connection = await connectTransport({
    name,
    servers: url,
    timeout: API_TIMEOUT_MS,
    reconnect: false,
    ...options,
  });
  return { connection, manager: await jetstreamManager(connection, { checkAPI: false, timeout: API_TIMEOUT_MS }) };
}

/** Copying the streams would delay replication for longer than is allowed. */
export class MigrationTooSlowError extends Error {}

interface CopyOptions {
  readonly replicas: number;
  /** The time limit for copying all streams. */
  readonly limitMs: number;
  /** Cancels the copy immediately. */
  readonly signal: AbortSignal;
}

/**
 * Copies the streams and returns their names. The source streams are kept.
 * @throws MigrationTooSlowError as soon as the estimated duration exceeds the limit
 */
export async function copyStreams(
  from: JetStreamSession,
  to: JetStreamSession,
  options: CopyOptions,
): Promise<string[]> {
  const { signal } = options;
  signal.throwIfAborted();
  const { promise: aborted, reject } = Promise.withResolvers<never>();
  const abort = () => reject(signal.reason);
  signal.addEventListener("abort", abort, { once: true });
  try {
    // After an abort, pending requests end when the caller closes the connections.
    return await Promise.race([copyAll(from, to, options), aborted]);
  } finally {
    signal.removeEventListener("abort", abort);
  }
}

async function copyAll(
  from: JetStreamSession,
  to: JetStreamSession,
  { replicas, limitMs, signal }: CopyOptions,
): Promise<string[]> {
  const streams: StreamInfo[] = [];
  for await (const stream of from.manager.streams.list()) if (!isExpendable(stream.config)) streams.push(stream);
  const estimator = new DurationEstimator(streams.reduce((sum, { state }) => sum + state.bytes, 0), limitMs);
  for (const { config, state } of streams) {
    // An interrupted attempt may have left the stream on the target.
    if (await findStream(to.manager, config.name) !== undefined) await to.manager.streams.delete(config.name);
    await copyStream(from, to, { config: { ...config, num_replicas: replicas }, estimator, signal });
    await waitForStream(to.manager, config.name, state);
  }
  return streams.map(({ config }) => config.name);
}

/** Estimates the duration of the copy so that a slow one fails early, because replication is paused until it ends. */
class DurationEstimator {
  readonly #started = performance.now();
  #copiedBytes = 0;

  constructor(private readonly bytes: number, private readonly limitMs: number) {}

  /** Records copied bytes, and throws MigrationTooSlowError if the estimate exceeds the limit. */
  add(bytes: number): void {
    this.#copiedBytes += bytes;
    const ms = performance.now() - this.#started;
    if (ms < Math.min(ESTIMATE_AFTER_MS, this.limitMs)) return;
    const estimatedMs = ms * this.bytes / (this.#copiedBytes * MAX_COMPRESSION_RATIO);
    if (estimatedMs <= this.limitMs) return;
    const [minutes, limit] = [estimatedMs, this.limitMs].map((ms) => Math.ceil(ms / 60_000));
    throw new MigrationTooSlowError(
      `copying the streams would take at least ${minutes} min, but the limit is ${limit} min`,
    );
  }
}

interface ApiResponse {
  readonly error?: { readonly description?: string };
}

/** Sends a JetStream API request, and throws if the response contains an error. */
async function requestApi<T>({ connection }: JetStreamSession, subject: string, request: unknown): Promise<T> {
  const response = await connection.request(subject, JSON.stringify(request), { timeout: CHUNK_TIMEOUT_MS });
  return requireSuccess(response.json<T & ApiResponse>());
}

function requireSuccess<T extends ApiResponse>(response: T): T {
  if (response.error === undefined) return response;
  throw new Error(response.error.description ?? "the server returned an error without a description");
}

interface StreamCopy {
  readonly config: StreamConfig;
  readonly estimator: DurationEstimator;
  readonly signal: AbortSignal;
}

/** Relays a stream's backup chunk by chunk, so that the stream need not fit in memory. */
async function copyStream(
  from: JetStreamSession,
  to: JetStreamSession,
  { config, estimator, signal }: StreamCopy,
): Promise<void> {
  const inbox = createInbox();
  const chunks = from.connection.subscribe(inbox);
  const request = { deliver_subject: inbox, no_consumers: true, chunk_size: CHUNK_BYTES };
  const begin = () => requestApi<{ state: StreamState }>(from, `$JS.API.STREAM.SNAPSHOT.${config.name}`, request);
  const { state } = await retryTransient(begin, isSnapshotInProgress);
  const restore = await requestApi<{ deliver_subject: string }>(to, `$JS.API.STREAM.RESTORE.${config.name}`, {
    config,
    state,
  });
  for await (const chunk of receiveChunks(chunks, config.name)) {
    signal.throwIfAborted();
    const problem = chunk.headers?.description ?? "";
    if (chunk.data.length === 0 && (chunk.headers?.code ?? 0) >= 400) throw new Error(problem);
    const deliver = () => to.connection.request(restore.deliver_subject, chunk.data, { timeout: CHUNK_TIMEOUT_MS });
    const response = await retryTransient(deliver, isNoResponders);
    if (response.data.length > 0) requireSuccess(response.json<ApiResponse>());
    // An empty chunk marks the end.
    if (chunk.data.length === 0) return;
    estimator.add(chunk.data.length);
    chunk.respond();
  }
}

/** Yields chunks and throws if they stop arriving, because a server that exits or aborts sends no error. */
async function* receiveChunks(chunks: Subscription, name: string): AsyncGenerator<Msg> {
  const end = () => chunks.unsubscribe();
  let timer = setTimeout(end, CHUNK_TIMEOUT_MS);
  try {
    for await (const chunk of chunks) {
      clearTimeout(timer);
      yield chunk;
      timer = setTimeout(end, CHUNK_TIMEOUT_MS);
    }
    throw new Error(`the broker stopped sending the stream ${name}`);
  } finally {
    clearTimeout(timer);
    end();
  }
}

/** Repeats a request while it fails with a transient error, up to a time limit. */
function retryTransient<T>(request: () => Promise<T>, isTransient: (error: unknown) => boolean): Promise<T> {
  const deadline = systemClock.now() + RETRY_TIMEOUT_MS;
  const policy: RetryPolicy = (error) =>
    isTransient(error) && systemClock.now() <= deadline ? RETRY_DELAY_MS : undefined;
  return retry(request, policy, systemClock);
}

/** Detects nats-server's error for a backup that is still in progress, such as one from an abandoned attempt. */
function isSnapshotInProgress(error: unknown): boolean {
  return /in progress/.test(String(error));
}

/** Detects a missing responder. The restore may run on another server, whose subscription has not propagated yet. */
function isNoResponders(error: unknown): boolean {
  return error instanceof errors.NoRespondersError || (error instanceof errors.RequestError && error.isNoResponders());
}

/** Waits until the restored stream has reached the last sequence of its source. */
async function waitForStream(manager: JetStreamManager, name: string, expected: StreamState): Promise<void> {
  const isComplete = async () => {
    const found = await findStream(manager, name).catch(() => undefined);
    // Compare sequences rather than message counts, because some messages expire.
    return found !== undefined && found.state.last_seq >= expected.last_seq;
  };
  const { signal } = new AbortController();
  if (await pollUntil(isComplete, LEADER_POLL_INTERVAL_MS, systemClock, signal, LEADER_TIMEOUT_MS)) return;
  throw new Error(`the stream ${name} was not copied completely`);
}
