/** Runs the --http server, which provides health checks, positions, metrics, the change feed and the dashboard. */
import { once } from "node:events";
import { createServer, type IncomingMessage, type ServerResponse } from "node:http";
import type { HostPort } from "../config/value_parsers.ts";
import { EXIT, type ExitCode, MarmotError } from "../core/errors.ts";
import type { Node } from "../node/node.ts";
import type { Store } from "../core/store_interface.ts";
import { Access } from "./auth.ts";
import { feedOf } from "./change_feed.ts";
import { Observer } from "./cluster_cache.ts";
import { PAGE } from "./dashboard.ts";
import { positionAfterWrites, readiness, untilReached } from "./position.ts";
import { reportOf, stateOf } from "./dashboard_state.ts";

/** The maximum wait of `/position` and `/wait`, which applications call while handling a user's request. */
const WAIT_MS = 5_000;
const PLAIN = "text/plain; charset=utf-8";
const PATHS = "/, /healthz, /readyz, /position, /wait, /changes, /metrics and /state";
/** Maps the exit code of a MarmotError to an HTTP status. Any other error is a 500. */
const STATUS: Partial<Record<ExitCode, number>> = { [EXIT.usage]: 400, [EXIT.refused]: 410, [EXIT.failure]: 503 };

export interface HttpOptions {
  readonly listen: HostPort;
  /** The token that every request must present. It may be omitted for a loopback address. */
  readonly token?: string | undefined;
}

export interface HttpServer {
  /**
   * Starts serving a node's data. Until this is called, the server reports that the node is starting.
   * @param store the store that holds the node's snapshots
   */
  show(node: Node, store: Store | undefined): void;
  close(): Promise<void>;
}

interface Answer {
  readonly status: number;
  readonly type: string;
  readonly text: string;
  readonly headers?: Readonly<Record<string, string>>;
  /** A streamed body, which is sent instead of `text` until the client disconnects. */
  readonly lines?: AsyncIterable<string>;
}

interface Shown {
  readonly node: Node;
  readonly observer: Observer;
}

/**
 * Starts the HTTP server.
 * @throws MarmotError (usage) if it cannot listen on the address
 */
export async function startHttp({ listen, token }: HttpOptions): Promise<HttpServer> {
  const access = new Access(listen, token);
  let shown: Shown | undefined;
  const server = createServer((request, response) => {
    const gone = new AbortController();
    response.once("close", () => gone.abort());
    void answer(request, access, shown, gone.signal).catch(failure)
      .then((found) => send(response, found)).catch(() => response.destroy());
  });
  await new Promise<void>((resolve, reject) => {
    server.once("error", reject);
    server.listen(listen.port, listen.host, () => resolve());
  }).catch((cause) => {
    throw new MarmotError(
      `Cannot listen on ${listen.host}:${listen.port} for --http: ${cause.message}. Use a different address.`,
      EXIT.usage,
      { cause },
    );
  });
  return {
    show: (node, store) => shown = { node, observer: new Observer(node, store) },
    close: () =>
      new Promise<void>((resolve) => {
        shown?.observer.close();
        server.close(() => resolve());
        server.closeAllConnections();
      }),
  };
}

/**
 * Authorizes and routes a request.
 * @param disconnected aborted when the client disconnects
 */
async function answer(
  request: IncomingMessage,
  access: Access,
  shown: Shown | undefined,
  gone: AbortSignal,
): Promise<Answer> {
  const refusal = access.refusal(request);
  if (refusal !== undefined) return plain(403, refusal);
  if (request.method !== "GET" && request.method !== "HEAD") return plain(405, "method not allowed; use GET or HEAD");
  const { pathname, searchParams: query } = new URL(request.url ?? "/", "http://marmot");
  switch (pathname) {
    case "/": {
      const cookie = access.cookieOf(request);
      const page = { status: 200, type: "text/html; charset=utf-8", text: PAGE };
      return cookie === undefined ? page : { ...page, headers: { "set-cookie": cookie } };
    }
    case "/healthz":
      return plain(200, "ok");
    case "/metrics": {
      const report = await reportOf(shown?.node);
      // Imported on demand, because prom-client is slow to load and most runs never need it.
      const { metricsOf } = await import("./metrics.ts");
      return { status: 200, ...await metricsOf(report, shown && await around(shown.observer)) };
    }
    case "/state":
      return { status: 200, type: "application/json", text: await stateOf(shown?.node, shown?.observer) };
  }
  if (!["/readyz", "/position", "/wait", "/changes"].includes(pathname)) {
    return plain(404, `not found; the available paths are ${PATHS}`);
  }
  if (shown === undefined) return plain(503, "node is starting");
  return await ofNode(shown.node, pathname, query, { request, gone });
}

/** Handles the routes that require a running node. */
async function ofNode(
  node: Node,
  path: string,
  query: URLSearchParams,
  { request, gone }: { readonly request: IncomingMessage; readonly gone: AbortSignal },
): Promise<Answer> {
  const limit = () => AbortSignal.any([gone, AbortSignal.timeout(WAIT_MS)]);
  switch (path) {
    case "/readyz": {
      const reason = await readiness(node, query.has("sync"), gone);
      return reason === undefined ? plain(200, "ok") : plain(503, reason);
    }
    case "/position":
      return plain(200, await positionAfterWrites(node, limit()));
    case "/wait": {
      // The position is empty for a user who has not written anything.
      const position = query.get("position") ?? "";
      if (position !== "") await untilReached(node, position, limit());
      return plain(200, "ok");
    }
    default:
      return { status: 200, text: "", ...await feedOf(node, request, query, gone) };
  }
}

async function around(observer: Observer) {
  const [nodes, snapshots] = await Promise.all([observer.nodes(), observer.snapshots()]);
  return { nodes, snapshots, storeUp: observer.storeUp, pendingSeconds: observer.pendingSeconds };
}

function plain(status: number, text: string): Answer {
  return { status, type: PLAIN, text: `${text}\n` };
}

function failure(error: unknown): Answer {
  return error instanceof MarmotError ? plain(STATUS[error.exitCode] ?? 500, error.message) : plain(500, String(error));
}

async function send(response: ServerResponse, { status, type, text, headers = {}, lines }: Answer): Promise<void> {
  response.writeHead(status, {
    "content-type": type,
    "cache-control": "no-store",
    "x-content-type-options": "nosniff",
    // Forbid external resources, which limits the harm if row contents were ever interpreted as HTML.
    "content-security-policy":
      "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; connect-src 'self'",
    "referrer-policy": "no-referrer",
    ...headers,
  });
  if (lines === undefined || response.req.method === "HEAD") return void response.end(text);
  for await (const line of lines) {
    if (!response.write(line)) await drained(response);
  }
  response.end();
}

/** Waits until the response's buffer has drained or the connection has closed. */
async function drained(response: ServerResponse): Promise<void> {
  const over = new AbortController();
  await Promise.race(["drain", "close"].map((event) => once(response, event, over)));
  over.abort();
}
