/** GET /changes: what arrived from other nodes, as server-sent events for a browser's EventSource, or as lines of JSON. */
import type { IncomingMessage } from "node:http";
import type { ArrivedTransaction } from "../node/change_feed.ts";
import type { Node } from "../node/node.ts";

/** Proxies, and Bun, take a connection for dead that is silent for long, ms */
const HEARTBEAT_MS = 5_000;

export interface Feed {
  readonly type: string;
  readonly lines: AsyncIterable<string>;
}

/** Rejects with MarmotError for what can't be followed. @param signal aborted when the other side has gone */
export async function feedOf(
  node: Node,
  { headers }: Pick<IncomingMessage, "headers">,
  query: URLSearchParams,
  signal: AbortSignal,
): Promise<Feed> {
  const tables = query.getAll("table");
  const last = headers["last-event-id"];
  const found = node.changes({
    since: (typeof last === "string" ? last : undefined) ?? query.get("since") ?? undefined,
    tables: tables.length === 0 ? undefined : tables,
    heartbeatMs: HEARTBEAT_MS,
    signal,
  })[Symbol.asyncIterator]();
  // whatever is wrong is known with the first one
  const first = await found.next();
  const isEvents = headers.accept?.includes("text/event-stream") ?? false;
  const format = isEvents ? eventOf : (transaction: ArrivedTransaction) => `${toJson(transaction)}\n`;
  return {
    type: isEvents ? "text/event-stream" : "application/x-ndjson",
    lines: (async function* () {
      for (let next = first; next.done !== true; next = await found.next()) yield format(next.value);
    })(),
  };
}

/** A browser calls nobody for an event without data, and remembers its id. */
function eventOf(transaction: ArrivedTransaction): string {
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
