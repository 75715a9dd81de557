/** Serves GET /changes: the changes received from other nodes, as server-sent events or newline-delimited JSON. */
import type { IncomingMessage } from "node:http";
import { EXIT, MarmotError } from "../core/errors.ts";
import type { ArrivedChange, ArrivedTransaction, ColumnValue } from "../node/change_feed.ts";
import type { Node } from "../node/node.ts";
import { bytesToHex } from "../wire/bytes.ts";
import { toJsonValue } from "../wire/change.ts";

/** Proxies and Bun close connections that are idle for too long. */
const HEARTBEAT_INTERVAL_MS = 5_000;
/** A subscriber holds this much of a transaction in memory, plus one row. */
const PART_BYTES = 1024 * 1024;
/** Values are encoded and sent in slices of this length. */
const SLICE_LENGTH = 64 * 1024;
export const MAX_SUBSCRIBERS = 100;

/** The disconnection signals of each node's subscribers. */
const subscribers = new WeakMap<Node, AbortSignal[]>();

export interface Feed {
  readonly type: string;
  readonly pieces: AsyncIterable<string>;
}

/**
 * Opens the change feed for a request.
 * @param signal aborted when the client disconnects
 * @throws MarmotError if a table or the starting ID is invalid, or if there are too many subscribers
 */
export async function openFeed(
  node: Node,
  { headers }: Pick<IncomingMessage, "headers">,
  query: URLSearchParams,
  signal: AbortSignal,
): Promise<Feed> {
  const connected = subscribers.get(node)?.filter(({ aborted }) => !aborted) ?? [];
  if (connected.length >= MAX_SUBSCRIBERS) {
    throw new MarmotError(
      `Cannot open the change feed: it already has ${MAX_SUBSCRIBERS} subscribers. Subscribe once and distribute the changes in your application.`,
      EXIT.failure,
    );
  }
  subscribers.set(node, [...connected, signal]);
  const tables = query.getAll("table");
  const lastEventId = headers["last-event-id"];
  const transactions = node.changes({
    since: (typeof lastEventId === "string" ? lastEventId : undefined) ?? query.get("since") ?? undefined,
    tables: tables.length === 0 ? undefined : tables,
    heartbeatMs: HEARTBEAT_INTERVAL_MS,
    partBytes: PART_BYTES,
    signal,
  })[Symbol.asyncIterator]();
  // Read the first entry now, so that errors surface before the response headers are sent.
  const first = await transactions.next();
  const isEventStream = headers.accept?.includes("text/event-stream") ?? false;
  return {
    type: isEventStream ? "text/event-stream" : "application/x-ndjson",
    pieces: (async function* () {
      let isContinued = false;
      for (let next = first; next.done !== true; next = await transactions.next()) {
        yield* mergePieces(formatPart(next.value, isContinued, isEventStream));
        isContinued = next.value.more === true;
      }
    })(),
  };
}

/**
 * Formats a part of a transaction. The parts form one line or event.
 * For an event without data, a browser records the ID but calls no listener.
 */
function* formatPart(
  { id, changes, more }: ArrivedTransaction,
  isContinued: boolean,
  isEventStream: boolean,
): Generator<string> {
  const hasData = isContinued || changes.length > 0;
  if (!isContinued) yield isEventStream ? `id: ${id}\n${hasData ? "data: [" : ""}` : `{"id":"${id}","changes":[`;
  for (const [index, { table, key, row }] of changes.entries()) {
    yield `${isContinued || index > 0 ? "," : ""}{"table":${JSON.stringify(table)},"key":`;
    yield* formatRecord(key);
    yield ',"row":';
    yield* formatRecord(row);
    yield "}";
  }
  if (!more) yield isEventStream ? (hasData ? "]\n\n" : "\n") : "]}\n";
}

function* formatRecord(record: ArrivedChange["row"]): Generator<string> {
  if (record === null) return yield "null";
  yield "{";
  for (const [index, [column, value]] of Object.entries(record).entries()) {
    yield `${index > 0 ? "," : ""}${JSON.stringify(column)}:`;
    yield* formatValue(value);
  }
  yield "}";
}

function* formatValue(value: ColumnValue): Generator<string> {
  if (typeof value !== "string" && !(value instanceof Uint8Array)) return yield JSON.stringify(toJsonValue(value));
  const isText = typeof value === "string";
  yield isText ? '"' : '{"hex":"';
  for (let start = 0; start < value.length; start += SLICE_LENGTH) {
    const end = start + SLICE_LENGTH;
    // A surrogate pair that is split between slices becomes two escapes, which a JSON parser joins again.
    yield isText ? JSON.stringify(value.slice(start, end)).slice(1, -1) : bytesToHex(value.subarray(start, end));
  }
  yield isText ? '"' : '"}';
}

function* mergePieces(pieces: Iterable<string>): Generator<string> {
  let merged = "";
  for (const piece of pieces) {
    merged += piece;
    if (merged.length < SLICE_LENGTH) continue;
    yield merged;
    merged = "";
  }
  if (merged !== "") yield merged;
}
