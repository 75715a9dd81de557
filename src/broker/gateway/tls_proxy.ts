/**
 * Where nodes of other machines come in: it speaks TLS with them, and hands everything on to the broker, which listens on this
 * machine only. It runs in a thread, so that nobody waits there while this node is at work.
 */
import { Server, type Socket } from "node:net";
import { versions } from "node:process";
import { createServer } from "node:tls";
import { Worker } from "node:worker_threads";
import type { NatsTls } from "../../nats/options.ts";
import type { HostPort } from "../server/server_config.ts";
import type { DoorSettings } from "./store.ts";

/** By this protocol of TLS (ALPN) a node says that it wants to become a member, instead of speaking to the broker */
export const JOIN_PROTOCOL = "marmot-join/1";
/** … and by this one the broker of another machine reaches ours */
export const ROUTE_PROTOCOL = "marmot-route/1";

/** Where the broker behind the door listens, on this machine. */
export interface Inside {
  /** undefined while it serves nobody */
  readonly clients: HostPort | undefined;
  /** of a broker that wants it from clients on this machine, too */
  readonly tls?: NatsTls | undefined;
  /** for other brokers; nobody listens there while this one is in no cluster */
  readonly routes: HostPort;
}

interface Opening extends Omit<DoorSettings, "authority"> {
  readonly inside: Inside;
  readonly joinProtocol: string;
  readonly routeProtocol: string;
}

/** What the thread says, and what it is told. */
type Report =
  | { readonly listens: true }
  | { readonly failed: string }
  | { readonly request: string; readonly id: number };
interface Answer {
  readonly id: number;
  readonly answer: string;
}

export interface Tunnel {
  /** Those who come from now on are led there. */
  lead(inside: Inside): void;
  close(): Promise<void>;
}

/** Older versions of Deno (2.6) have a server of TLS without protocols, and it listens on all addresses. */
function requireTlsServer(): void {
  if (createServer() instanceof Server) return;
  throw new Error(`Deno ${versions.deno} can't let them in, newer versions and Bun can`);
}

/**
 * Resolves once it listens. Rejects when it can't.
 * @param join gets what a node says that wants to become a member, one line, and answers with one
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

/** The program of the thread: it may use nothing from outside itself. So does what it is given. */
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

  /** One line in, one line out. */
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
    node.on("error", () => {/* its end follows */});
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
  // a stranger that does not speak TLS is no matter of ours
  server.on("tlsClientError", () => {});
  server.on("error", ({ message }: Error) => parentPort!.postMessage({ failed: message }));
  server.listen(listen.port, listen.host, () => parentPort!.postMessage({ listens: true }));
  parentPort!.on("message", (told: Answer | { inside: Inside }) => {
    if ("inside" in told) return void (leads = told.inside);
    answers.get(told.id)?.(told.answer);
    answers.delete(told.id);
  });
}

/** The first thing that the broker says is about itself. It knows nothing of this TLS, and its addresses lead nowhere there. */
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
    // another program has taken the port of a broker that is down
    if (!text.startsWith("INFO {")) return void from.destroy();
    const { connect_urls: _, ...info } = JSON.parse(text.slice("INFO ".length));
    node.write(`INFO ${JSON.stringify({ ...info, tls_required: true })}`);
    node.write(held.subarray(end));
    try {
      const broker = tls === undefined ? from : encrypted(tls);
      broker.pipe(node);
      node.pipe(broker);
    } catch {
      // the authority's file is being renewed, or the log has its fault: the node tries again
      node.destroy();
    }
  };
  from.on("data", read);
}
