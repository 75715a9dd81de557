/** Serves GET /changes: the changes received from other nodes, as server-sent events or newline-delimited JSON. */
import type { IncomingMessage } from "node:http";
import type { ArrivedTransaction } from "../node/change_feed.ts";
import type { Node } from "../node/node.ts";

/** Proxies and Bun close connections that are idle for too long. */
const HEARTBEAT_INTERVAL_MS = 5_000;

export interface Feed {
  readonly type: string;
  readonly lines: AsyncIterable<string>;
}

/**
 * Opens the change feed for a request.
 * @param signal aborted when the client disconnects
 * @throws MarmotError if a table or the starting ID is invalid
 */
export async function openFeed(
  node: Node,
  { headers }: Pick<IncomingMessage, "headers">,
  query: URLSearchParams,
  signal: AbortSignal,
): Promise<Feed> {
  const tables = query.getAll("table");
  const lastEventId = headers["last-event-id"];
  const transactions = node.changes({
    since: (typeof lastEventId === "string" ? lastEventId : undefined) ?? query.get("since") ?? undefined,
    tables: tables.length === 0 ? undefined : tables,
    heartbeatMs: HEARTBEAT_INTERVAL_MS,
    signal,
  })[Symbol.asyncIterator]();
  // Read the first entry now, so that errors surface before the response headers are sent.
  const first = await transactions.next();
  const isEventStream = headers.accept?.includes("text/event-stream") ?? false;
  const format = isEventStream ? formatEvent : (transaction: ArrivedTransaction) => `${toJson(transaction)}\n`;
  return {
    type: isEventStream ? "text/event-stream" : "application/x-ndjson",
    lines: (async function* () {
      for (let next = first; next.done !== true; next = await transactions.next()) yield format(next.value);
    })(),
  };
}

/** Formats a server-sent event. For an event without data, a browser records the ID but calls no listener. */
function formatEvent(transaction: ArrivedTransaction): string {
  const data = transaction.changes.length === 0 ? "" : `data: ${toJson(transaction.changes)}\n`;
  return `id: ${transaction.id}\n${data}\n`;
}

function toJson(value: unknown): string {
  return JSON.stringify(value, (_, element) => {
    if (typeof element === "bigint") return String(element);
    if (!(element instanceof Uint8Array)) return element;
    return { hex: Array.from(element, (byte) => byte.toString(16).padStart(2, "0")).join("") };
  });
}
