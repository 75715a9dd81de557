/**
 * Terminates TLS for remote nodes and forwards their connections to the local broker. The proxy runs in a worker
 * thread, so that remote nodes are not stalled while the main thread is busy.
 */
import { Server, type Socket } from "node:net";
import { versions } from "node:process";
import { createServer } from "node:tls";
import { Worker } from "node:worker_threads";
import type { NatsTls } from "../../nats/options.ts";
import type { HostPort } from "../server/server_config.ts";
import type { DoorSettings } from "./store.ts";

/** The ALPN protocol that selects the join protocol instead of a connection to the broker. */
export const JOIN_PROTOCOL = "marmot-join/1";
/** The ALPN protocol for a route from another machine's broker to this one. */
export const ROUTE_PROTOCOL = "marmot-route/1";

/** The local addresses of the broker behind the gateway. */
export interface Inside {
  /** The client address, or undefined while the broker must not serve clients. */
  readonly clients: HostPort | undefined;
  /** The TLS options, if the broker also requires TLS from local clients. */
  readonly tls?: NatsTls | undefined;
  /** The address for routes from other brokers. It has no listener unless the broker is clustered. */
  readonly routes: HostPort;
}

interface Opening extends Omit<DoorSettings, "authority"> {
  readonly inside: Inside;
  readonly joinProtocol: string;
  readonly routeProtocol: string;
}

/** A message from the worker: it is listening, it has failed, or it has received a join request. */
type Report =
  | { readonly listens: true }
  | { readonly failed: string }
  | { readonly request: string; readonly id: number };
/** The main thread's response to a join request. */
interface Answer {
  readonly id: number;
  readonly answer: string;
}

export interface Tunnel {
  /** Forwards new connections to a different target. */
  lead(inside: Inside): void;
  close(): Promise<void>;
}

/** Rejects older Deno versions (2.6), whose TLS server lacks ALPN and listens on all addresses. */
function requireTlsServer(): void {
  if (createServer() instanceof Server) return;
  throw new Error(`Deno ${versions.deno} cannot run the gateway; use a newer Deno version or Bun`);
}

/**
 * Starts the proxy and resolves once it is listening.
 * @param handleJoin receives a join request as one line and returns the response line
 */
export async function openTunnel(
  { listen, certificate, key }: DoorSettings,
  inside: Inside,
  join: (request: string) => Promise<string>,
): Promise<Tunnel> {
  requireTlsServer();
  const program = `(${tunnel})(process.getBuiltinModule("node:worker_threads"), ${greet})`;
  const protocols = { joinProtocol: JOIN_PROTOCOL, routeProtocol: ROUTE_PROTOCOL };
  const opening: Opening = { listen, certificate, key, inside, ...protocols };
  const thread = new Worker(program, { eval: true, workerData: opening });
  const { promise: opened, resolve, reject } = Promise.withResolvers<void>();
  thread.on("message", (report: Report) => {
    if ("listens" in report) resolve();
    else if ("failed" in report) reject(new Error(report.failed));
    else void join(report.request).then((answer) => thread.postMessage({ id: report.id, answer } satisfies Answer));
  });
  thread.once("error", reject);
  const close = async () => void await thread.terminate();
  try {
    await opened;
    return { close, lead: (inside) => thread.postMessage({ inside } satisfies { inside: Inside }) };
  } catch (error) {
    await close();
    throw error;
  }
}

/** The worker's entry point. It and `greet` are passed as source text, so they must not refer to module scope. */
function tunnel(
  { parentPort, workerData }: typeof import("node:worker_threads"),
  meet: typeof greet,
): void {
  const HANDSHAKE_MS = 10_000;
  const MOST_CHARACTERS = 4_096;
  const { listen, certificate, key, joinProtocol, routeProtocol }: Opening = workerData;
  let { inside: leads }: Opening = workerData;
  const { createServer } = process.getBuiltinModule("node:tls");
  const { connect } = process.getBuiltinModule("node:net");
  const answers = new Map<number, (answer: string) => void>();
  let requests = 0;

  /** Reads one request line, passes it to the main thread and writes the response line. */
  const join = (node: Socket) => {
    let text = "";
    node.setTimeout(HANDSHAKE_MS, () => node.destroy());
    node.setEncoding("utf8");
    node.on("data", (more: string) => {
      if (text.includes("\n")) return;
      text += more;
      if (text.length > MOST_CHARACTERS) return void node.destroy();
      if (!text.includes("\n")) return;
      const id = ++requests;
      answers.set(id, (answer) => node.end(`${answer}\n`));
      parentPort!.postMessage({ request: text, id });
    });
  };

  const ALPNProtocols = [joinProtocol, routeProtocol];
  const options = { key, cert: certificate, minVersion: "TLSv1.3" as const, ALPNProtocols };
  const server = createServer({ ...options, handshakeTimeout: HANDSHAKE_MS }, (node) => {
    node.on("error", () => {/* A close event follows. */});
    if (node.alpnProtocol === joinProtocol) return join(node);
    const isBroker = node.alpnProtocol === routeProtocol;
    const address = isBroker ? leads.routes : leads.clients;
    if (address === undefined) return void node.destroy();
    const inside = connect(address.port, address.host);
    const end = () => [node, inside].forEach((socket) => socket.destroy());
    inside.on("error", end);
    inside.on("close", end);
    node.on("close", end);
    node.setNoDelay(true);
    inside.setNoDelay(true);
    if (!isBroker) return meet(inside, node, leads.tls);
    inside.pipe(node);
    node.pipe(inside);
  });
  // Ignore clients that fail the TLS handshake.
  server.on("tlsClientError", () => {});
  server.on("error", ({ message }: Error) => parentPort!.postMessage({ failed: message }));
  server.listen(listen.port, listen.host, () => parentPort!.postMessage({ listens: true }));
  parentPort!.on("message", (told: Answer | { inside: Inside }) => {
    if ("inside" in told) return void (leads = told.inside);
    answers.get(told.id)?.(told.answer);
    answers.delete(told.id);
  });
}

/**
 * Rewrites the broker's INFO message and then pipes both connections. The broker is unaware of the gateway's TLS, so
 * `tls_required` is set. `connect_urls` is removed, because remote nodes cannot reach those addresses.
 */
function greet(from: Socket, node: Socket, tls: NatsTls | undefined): void {
  const encrypted = ({ caFile = "", ...names }: NatsTls) => {
    const { connect } = process.getBuiltinModule("node:tls");
    const ca = process.getBuiltinModule("node:fs").readFileSync(caFile);
    const broker = connect({ ...names, ca, socket: from });
    broker.on("error", () => node.destroy());
    broker.on("close", () => node.destroy());
    node.on("close", () => broker.destroy());
    return broker;
  };
  let held = Buffer.alloc(0);
  const read = (more: Buffer) => {
    held = Buffer.concat([held, more]);
    const end = held.indexOf("\r\n");
    if (end < 0) return;
    from.off("data", read);
    if (tls === undefined) from.pause();
    const text = held.toString("utf8", 0, end);
    // Another process may have taken the port of a stopped broker.
    if (!text.startsWith("INFO {")) return void from.destroy();
    const { connect_urls: _, ...info } = JSON.parse(text.slice("INFO ".length));
    node.write(`INFO ${JSON.stringify({ ...info, tls_required: true })}`);
    node.write(held.subarray(end));
    try {
      const broker = tls === undefined ? from : encrypted(tls);
      broker.pipe(node);
      node.pipe(broker);
    } catch {
      // The CA file is being renewed, or has a problem that is logged elsewhere. The node will reconnect.
      node.destroy();
    }
  };
  from.on("data", read);
}
