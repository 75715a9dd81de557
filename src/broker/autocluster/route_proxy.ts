/**
 * Carries a broker's outbound routes: each peer gets a local port that forwards over TLS to the peer's gateway. The
 * proxy runs in a worker thread, because a stalled route would trigger a leader election.
 */
import { Worker } from "node:worker_threads";
import { ROUTE_PROTOCOL } from "../gateway/tls_proxy.ts";
import type { Offer } from "../server/cluster_topology.ts";
import { DOOR_NAME } from "../../nats/address.ts";

interface Opening {
  readonly doors: readonly Pick<Offer, "addresses" | "authority">[];
  readonly servername: string;
  readonly protocol: string;
}

type Report = { readonly ports: readonly number[] } | { readonly failed: string };

export interface Outlets {
  /** The loopback port for each gateway, in the same order. */
  readonly ports: readonly number[];
  /** Replaces the addresses of each gateway, in the same order. */
  lead(addresses: readonly (readonly string[])[]): void;
  close(): Promise<void>;
}

export async function openOutlets(doors: Opening["doors"]): Promise<Outlets> {
  const program = `(${outlets})(process.getBuiltinModule("node:worker_threads"))`;
  const opening: Opening = {
    doors: doors.map(({ addresses, authority }) => ({ addresses, authority })),
    servername: DOOR_NAME,
    protocol: ROUTE_PROTOCOL,
  };
  const thread = new Worker(program, { eval: true, workerData: opening });
  const { promise, resolve, reject } = Promise.withResolvers<readonly number[]>();
  thread.on("message", (report: Report) => {
    if ("ports" in report) resolve(report.ports);
    else reject(new Error(report.failed));
  });
  thread.once("error", reject);
  const close = async () => void await thread.terminate();
  try {
    return { ports: await promise, lead: (addresses) => thread.postMessage(addresses), close };
  } catch (error) {
    await close();
    throw error;
  }
}

/** The worker's entry point. It is passed as source text, so it must not refer to module scope. */
function outlets({ parentPort, workerData }: typeof import("node:worker_threads")): void {
  const CONNECT_MS = 3_000;
  const { doors, servername, protocol }: Opening = workerData;
  const { createServer } = process.getBuiltinModule("node:net");
  const { connect } = process.getBuiltinModule("node:tls");
  type Socket = import("node:net").Socket;

  /**
   * Tries the gateway's addresses in turn. A failed address moves to the end, so a working one is tried first later.
   */
  const lead = (inside: Socket, door: { addresses: string[]; authority: string }, tried = 0) => {
    const address = door.addresses[0];
    if (inside.destroyed || address === undefined || tried >= door.addresses.length) return void inside.destroy();
    const { hostname, port } = new URL(`nats://${address}`);
    const host = hostname.replace(/^\[|\]$/g, "");
    const options = { host, port: Number(port), ca: door.authority, servername, ALPNProtocols: [protocol] };
    const outside = connect(options);
    let isOpen = false;
    const timer = setTimeout(() => outside.destroy(), CONNECT_MS);
    outside.on("error", () => {/* A close event follows. */});
    outside.once("secureConnect", () => {
      clearTimeout(timer);
      isOpen = true;
      outside.setNoDelay(true);
      outside.pipe(inside);
      inside.pipe(outside);
    });
    outside.once("close", () => {
      clearTimeout(timer);
      if (isOpen) return void inside.destroy();
      // The address list may have been replaced during the attempt.
      if (door.addresses[0] === address) door.addresses = [...door.addresses.slice(1), address];
      lead(inside, door, tried + 1);
    });
    inside.once("close", () => outside.destroy());
  };

  const known = doors.map(({ addresses, authority }) => ({ addresses: [...addresses], authority }));
  parentPort!.on("message", (told: readonly (readonly string[])[]) => {
    told.forEach((addresses, place) => known[place]!.addresses = [...addresses]);
  });
  const opened = known.map((own) =>
    new Promise<number>((resolve) => {
      const server = createServer((inside) => {
        inside.on("error", () => {/* A close event follows. */});
        inside.setNoDelay(true);
        lead(inside, own);
      });
      server.on("error", ({ message }: Error) => parentPort!.postMessage({ failed: message }));
      server.listen(0, "127.0.0.1", () => resolve((server.address() as import("node:net").AddressInfo).port));
    })
  );
  void Promise.all(opened).then((ports) => parentPort!.postMessage({ ports }));
}
