/**
 * Copies all streams from one server to another server or cluster. Sequences and timestamps are preserved, because
 * nodes compare them. No client may publish to the streams during the copy.
 */
import { setTimeout as sleep } from "node:timers/promises";
import {
  type JetStreamManager,
  jetstreamManager,
  type StreamConfig,
  type StreamInfo,
  type StreamState,
} from "@nats-io/jetstream";
import { createInbox, errors, type Msg, type NatsConnection, type Subscription } from "@nats-io/transport-node";
import { authenticatorOf } from "../../nats/credentials.ts";
import { isExpendable } from "../../nats/object_store.ts";
import type { EmbeddedServer } from "../server/supervisor.ts";
import { findStream } from "../../nats/stream_setup.ts";
import { connectTransport } from "../../nats/transport.ts";

const API_TIMEOUT_MS = 10_000;
const CHUNK_BYTES = 256 * 1024;
/** The time limit for receiving a chunk or its acknowledgement. It allows for a slow disk. */
const PIECE_TIMEOUT_MS = 30_000;
const KNOWN_TIMEOUT_MS = 15_000;
const KNOWN_POLL_MS = 50;
/** A restored stream elects its leader only after all of its data has arrived. */
const LEADER_TIMEOUT_MS = 30_000;
const LEADER_POLL_MS = 100;
/** The total duration is not estimated until the copy has run this long. */
const RECKON_MS = 20_000;
/** The highest compression ratio assumed. Chunks are compressed, but only the streams' uncompressed size is known. */
const COMPRESSION = 4;

export interface Place {
  readonly connection: NatsConnection;
  readonly manager: JetStreamManager;
}

/** Connects to a broker as its own user. It does not reconnect, because a copy cannot survive a server restart. */
export async function placeAt({ url, credentialsFile }: EmbeddedServer): Promise<Place> {
  const authenticator = authenticatorOf({ kind: "credentials", file: credentialsFile }, []);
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
export class TooSlowError extends Error {}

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
export async function copyStreams(from: Place, to: Place, options: CopyOptions): Promise<string[]> {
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

async function copyAll(from: Place, to: Place, { replicas, limitMs, signal }: CopyOptions): Promise<string[]> {
  const streams: StreamInfo[] = [];
  for await (const stream of from.manager.streams.list()) if (!isExpendable(stream.config)) streams.push(stream);
  const pace = new Pace(streams.reduce((sum, { state }) => sum + state.bytes, 0), limitMs);
  for (const { config, state } of streams) {
    // An interrupted attempt may have left the stream on the target.
    if (await findStream(to.manager, config.name) !== undefined) await to.manager.streams.delete(config.name);
    await copyStream(from, to, { config: { ...config, num_replicas: replicas }, pace, signal });
    await arrived(to.manager, config.name, state);
  }
  return streams.map(({ config }) => config.name);
}

/** Estimates the duration of the copy so that a slow one fails early, because replication is paused until it ends. */
class Pace {
  readonly #started = performance.now();
  #copied = 0;

  constructor(private readonly bytes: number, private readonly limitMs: number) {}

  /** Records copied bytes, and throws MigrationTooSlowError if the estimate exceeds the limit. */
  add(bytes: number): void {
    this.#copied += bytes;
    const ms = performance.now() - this.#started;
    if (ms < Math.min(RECKON_MS, this.limitMs)) return;
    const wholeMs = ms * this.bytes / (this.#copied * COMPRESSION);
    if (wholeMs <= this.limitMs) return;
    const [minutes, limit] = [wholeMs, this.limitMs].map((ms) => Math.ceil(ms / 60_000));
    throw new TooSlowError(`copying the streams would take at least ${minutes} min, but the limit is ${limit} min`);
  }
}

interface ApiAnswer {
  readonly error?: { readonly description?: string };
}

/** Sends a JetStream API request, and throws if the response contains an error. */
async function ask<T>({ connection }: Place, subject: string, request: unknown): Promise<T> {
  const answer = await connection.request(subject, JSON.stringify(request), { timeout: PIECE_TIMEOUT_MS });
  return checked(answer.json<T & ApiAnswer>());
}

function checked<T extends ApiAnswer>(answer: T): T {
  if (answer.error === undefined) return answer;
  throw new Error(answer.error.description ?? "the server returned an error without a description");
}

interface StreamCopy {
  readonly config: StreamConfig;
  readonly pace: Pace;
  readonly signal: AbortSignal;
}

/** Relays a stream's backup chunk by chunk, so that the stream need not fit in memory. */
async function copyStream(from: Place, to: Place, { config, pace, signal }: StreamCopy): Promise<void> {
  const inbox = createInbox();
  const pieces = from.connection.subscribe(inbox);
  const request = { deliver_subject: inbox, no_consumers: true, chunk_size: CHUNK_BYTES };
  const begin = () => ask<{ state: StreamState }>(from, `$JS.API.STREAM.SNAPSHOT.${config.name}`, request);
  const { state } = await onceKnown(begin, isGivenUp);
  const restore = await ask<{ deliver_subject: string }>(to, `$JS.API.STREAM.RESTORE.${config.name}`, {
    config,
    state,
  });
  for await (const piece of untilSilent(pieces, config.name)) {
    signal.throwIfAborted();
    const problem = piece.headers?.description ?? "";
    if (piece.data.length === 0 && (piece.headers?.code ?? 0) >= 400) throw new Error(problem);
    const deliver = () => to.connection.request(restore.deliver_subject, piece.data, { timeout: PIECE_TIMEOUT_MS });
    const answer = await onceKnown(deliver, isUnheard);
    if (answer.data.length > 0) checked(answer.json<ApiAnswer>());
    // An empty chunk marks the end.
    if (piece.data.length === 0) return;
    pace.add(piece.data.length);
    piece.respond();
  }
}

/** Yields chunks and throws if they stop arriving, because a server that exits or aborts sends no error. */
async function* untilSilent(pieces: Subscription, name: string): AsyncGenerator<Msg> {
  const end = () => pieces.unsubscribe();
  let timer = setTimeout(end, PIECE_TIMEOUT_MS);
  try {
    for await (const piece of pieces) {
      clearTimeout(timer);
      yield piece;
      timer = setTimeout(end, PIECE_TIMEOUT_MS);
    }
    throw new Error(`the broker stopped sending the stream ${name}`);
  } finally {
    clearTimeout(timer);
    end();
  }
}

/** Repeats a request while it fails with a transient error, up to a time limit. */
async function onceKnown<T>(ask: () => Promise<T>, isEarly: (error: unknown) => boolean): Promise<T> {
  for (const end = performance.now() + KNOWN_TIMEOUT_MS;; await sleep(KNOWN_POLL_MS)) {
    try {
      return await ask();
    } catch (error) {
      if (!isEarly(error) || performance.now() > end) throw error;
    }
  }
}

/** Detects nats-server's error for a backup that is still in progress, such as one from an abandoned attempt. */
function isGivenUp(error: unknown): boolean {
  return /in progress/.test(String(error));
}

/** Detects a missing responder. The restore may run on another server, whose subscription has not propagated yet. */
function isUnheard(error: unknown): boolean {
  return error instanceof errors.NoRespondersError || (error instanceof errors.RequestError && error.isNoResponders());
}

/** Waits until the restored stream has reached the last sequence of its source. */
async function arrived(manager: JetStreamManager, name: string, wanted: StreamState): Promise<void> {
  const end = performance.now() + LEADER_TIMEOUT_MS;
  while (performance.now() < end) {
    const found = await findStream(manager, name).catch(() => undefined);
    // Compare sequences rather than message counts, because some messages expire.
    if (found !== undefined && found.state.last_seq >= wanted.last_seq) return;
    await sleep(LEADER_POLL_MS);
  }
  throw new Error(`the stream ${name} was not copied completely`);
}
