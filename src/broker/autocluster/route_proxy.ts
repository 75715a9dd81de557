/**
 * Carries a broker's outbound routes: each peer gets a local port that forwards over TLS to the peer's gateway. The
 * proxy runs in a worker thread, because a stalled route would trigger a leader election.
 */
import { Worker } from "node:worker_threads";
import { ROUTE_PROTOCOL } from "../gateway/tls_proxy.ts";
import type { BrokerCandidate } from "../server/cluster_topology.ts";
import { GATEWAY_SERVER_NAME } from "../../nats/address.ts";

interface RouteWorkerData {
  readonly doors: readonly Pick<BrokerCandidate, "addresses" | "authority">[];
  readonly servername: string;
  readonly protocol: string;
}

type WorkerMessage = { readonly ports: readonly number[] } | { readonly failed: string };

export interface RouteProxy {
  /** The loopback port for each gateway, in the same order. */
  readonly ports: readonly number[];
  /** Replaces the addresses of each gateway, in the same order. */
  setAddresses(addresses: readonly (readonly string[])[]): void;
  close(): Promise<void>;
}

export async function startRouteProxy(gateways: RouteWorkerData["doors"]): Promise<RouteProxy> {
  const source = `(${outlets})(process.getBuiltinModule("node:worker_threads"))`;
  const workerData: RouteWorkerData = {
    doors: gateways.map(({ addresses, authority }) => ({ addresses, authority })),
    servername: GATEWAY_SERVER_NAME,
    protocol: ROUTE_PROTOCOL,
  };
  const worker = new Worker(source, { eval: true, workerData });
  const { promise, resolve, reject } = Promise.withResolvers<readonly number[]>();
  worker.on("message", (message: WorkerMessage) => {
    if ("ports" in message) resolve(message.ports);
    else reject(new Error(message.failed));
  });
  worker.once("error", reject);
  const close = async () => void await worker.terminate();
  try {
    return { ports: await promise, setAddresses: (addresses) => worker.postMessage(addresses), close };
  } catch (error) {
    await close();
    throw error;
  }
}

/** The worker's entry point. It is passed as source text, so it must not refer to module scope. */
function outlets({ parentPort, workerData }: typeof import("node:worker_threads")): void {
  const CONNECT_TIMEOUT_MS = 3_000;
  const { doors, servername, protocol }: RouteWorkerData = workerData;
  const { createServer } = process.getBuiltinModule("node:net");
  const { connect } = process.getBuiltinModule("node:tls");
  type Socket = import("node:net").Socket;

  /**
   * Tries the gateway's addresses in turn. A failed address moves to the end, so a working one is tried first later.
   */
  const forward = (local: Socket, gateway: { addresses: string[]; authority: string }, attempts = 0) => {
    const address = gateway.addresses[0];
    if (local.destroyed || address === undefined || attempts >= gateway.addresses.length) return void local.destroy();
    const { hostname, port } = new URL(`nats://${address}`);
    const host = hostname.replace(/^\[|\]$/g, "");
    const options = { host, port: Number(port), ca: gateway.authority, servername, ALPNProtocols: [protocol] };
    const remote = connect(options);
    let isOpen = false;
    const timer = setTimeout(() => remote.destroy(), CONNECT_TIMEOUT_MS);
    remote.on("error", () => {/* A close event follows. */});
    remote.once("secureConnect", () => {
      clearTimeout(timer);
      isOpen = true;
      remote.setNoDelay(true);
      remote.pipe(local);
      local.pipe(remote);
    });
    remote.once("close", () => {
      clearTimeout(timer);
      if (isOpen) return void local.destroy();
      // The address list may have been replaced during the attempt.
      if (gateway.addresses[0] === address) gateway.addresses = [...gateway.addresses.slice(1), address];
      forward(local, gateway, attempts + 1);
    });
    local.once("close", () => remote.destroy());
  };

  const gateways = doors.map(({ addresses, authority }) => ({ addresses: [...addresses], authority }));
  parentPort!.on("message", (update: readonly (readonly string[])[]) => {
    update.forEach((addresses, index) => gateways[index]!.addresses = [...addresses]);
  });
  const opened = gateways.map((gateway) =>
    new Promise<number>((resolve) => {
      const server = createServer((local) => {
        local.on("error", () => {/* A close event follows. */});
        local.setNoDelay(true);
        forward(local, gateway);
      });
      server.on("error", ({ message }: Error) => parentPort!.postMessage({ failed: message }));
      server.listen(0, "127.0.0.1", () => resolve((server.address() as import("node:net").AddressInfo).port));
    })
  );
  void Promise.all(opened).then((ports) => parentPort!.postMessage({ ports }));
}
