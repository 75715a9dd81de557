/**
 * Brings all streams of one server to another, or to a cluster, as they are: with their sequences and times, which the nodes
 * compare. Whatever publishes to them must be away meanwhile.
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
/** an answer about one piece, and the next piece; a disk may be slow */
const PIECE_TIMEOUT_MS = 30_000;
const KNOWN_TIMEOUT_MS = 15_000;
const KNOWN_POLL_MS = 50;
/** a leader is elected once a stream is whole */
const LEADER_TIMEOUT_MS = 30_000;
const LEADER_POLL_MS = 100;
/** from then on it is reckoned how long the whole takes */
const RECKON_MS = 20_000;
/** Pieces are compressed, and only the size of what is in them is known: as many times smaller as they may be */
const COMPRESSION = 4;

export interface Place {
  readonly connection: NatsConnection;
  readonly manager: JetStreamManager;
}

/** The streams as this node's own user sees them. Its connection ends with the server, as what was under way does. */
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

/** The streams would take longer to move than changes may wait. */
export class TooSlowError extends Error {}

interface CopyOptions {
  readonly replicas: number;
  /** how long all may take */
  readonly limitMs: number;
  /** ends it at once */
  readonly signal: AbortSignal;
}

/**
 * @returns the names of the streams, which are at both places then
 * @throws TooSlowError as soon as it is sure that the time is not enough
 */
export async function copyStreams(from: Place, to: Place, options: CopyOptions): Promise<string[]> {
  const { signal } = options;
  signal.throwIfAborted();
  const { promise: aborted, reject } = Promise.withResolvers<never>();
  const abort = () => reject(signal.reason);
  signal.addEventListener("abort", abort, { once: true });
  try {
    // what still waits for an answer ends with the connections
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
    // left over from an attempt that was interrupted
    if (await findStream(to.manager, config.name) !== undefined) await to.manager.streams.delete(config.name);
    await copyStream(from, to, { config: { ...config, num_replicas: replicas }, pace, signal });
    await arrived(to.manager, config.name, state);
  }
  return streams.map(({ config }) => config.name);
}

/** Tells early that the time is not enough, since changes wait meanwhile. */
class Pace {
  readonly #started = performance.now();
  #copied = 0;

  constructor(private readonly bytes: number, private readonly limitMs: number) {}

  /** @throws TooSlowError */
  add(bytes: number): void {
    this.#copied += bytes;
    const ms = performance.now() - this.#started;
    if (ms < Math.min(RECKON_MS, this.limitMs)) return;
    const wholeMs = ms * this.bytes / (this.#copied * COMPRESSION);
    if (wholeMs <= this.limitMs) return;
    const [minutes, limit] = [wholeMs, this.limitMs].map((ms) => Math.ceil(ms / 60_000));
    throw new TooSlowError(`the streams would take ${minutes} min or more, and changes may wait for ${limit} min`);
  }
}

interface ApiAnswer {
  readonly error?: { readonly description?: string };
}

/** @throws Error with what the server says */
async function ask<T>({ connection }: Place, subject: string, request: unknown): Promise<T> {
  const answer = await connection.request(subject, JSON.stringify(request), { timeout: PIECE_TIMEOUT_MS });
  return checked(answer.json<T & ApiAnswer>());
}

function checked<T extends ApiAnswer>(answer: T): T {
  if (answer.error === undefined) return answer;
  throw new Error(answer.error.description ?? "the server gave no reason");
}

interface StreamCopy {
  readonly config: StreamConfig;
  readonly pace: Pace;
  readonly signal: AbortSignal;
}

/** Piece by piece, so that a stream may be larger than the memory. */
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
    // the last one is empty
    if (piece.data.length === 0) return;
    pace.add(piece.data.length);
    piece.respond();
  }
}

/** A server that ended, or gave up, sends nothing more, and says nothing of it. */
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

/** Asks again while the server has not heard yet what it will know in a moment. */
async function onceKnown<T>(ask: () => Promise<T>, isEarly: (error: unknown) => boolean): Promise<T> {
  for (const end = performance.now() + KNOWN_TIMEOUT_MS;; await sleep(KNOWN_POLL_MS)) {
    try {
      return await ask();
    } catch (error) {
      if (!isEarly(error) || performance.now() > end) throw error;
    }
  }
}

/** An attempt was given up, and nobody takes its pieces any more. */
function isGivenUp(error: unknown): boolean {
  return /in progress/.test(String(error));
}

/** The server that takes the pieces may be another one. */
function isUnheard(error: unknown): boolean {
  return error instanceof errors.NoRespondersError || (error instanceof errors.RequestError && error.isNoResponders());
}

async function arrived(manager: JetStreamManager, name: string, wanted: StreamState): Promise<void> {
  const end = performance.now() + LEADER_TIMEOUT_MS;
  while (performance.now() < end) {
    const found = await findStream(manager, name).catch(() => undefined);
    // there may be fewer messages: some have a time to live
    if (found !== undefined && found.state.last_seq >= wanted.last_seq) return;
    await sleep(LEADER_POLL_MS);
  }
  throw new Error(`the stream ${name} did not arrive whole`);
}
