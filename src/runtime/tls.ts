/** Selects the TLS adapter for this runtime, and implements the usual one with node:tls. */
import {
  type AddressInfo,
  connect as connectTcp,
  createServer as createTcpServer,
  isIP,
  Server,
  type Socket,
} from "node:net";
import { connect as connectTls, createServer, rootCertificates } from "node:tls";
import { errorMessage } from "../core/errors.ts";
import { createDenoTls } from "./deno_tls.ts";
import { withEveryAddress } from "./host_addresses.ts";
import type { TlsAdapter, TlsConnectOptions } from "./tls_interface.ts";

let isNodeTlsComplete: boolean | undefined;

/**
 * Returns false on Deno 2.6. Its TLS server is not a `net.Server` and ignores ALPN and the listen address, and its
 * client emits `secureConnect` even if the handshake has failed.
 */
function canUseNodeTls(): boolean {
  return isNodeTlsComplete ??= createServer() instanceof Server;
}

export function createTlsAdapter(): TlsAdapter {
  const adapter = selectAdapter();
  return { ...adapter, connect: withEveryAddress(adapter.connect) };
}

function selectAdapter(): TlsAdapter {
  const node = createNodeTls(createNodeConnect());
  if (canUseNodeTls()) return node;
  const native = createDenoTls();
  const connect: TlsAdapter["connect"] = async (options, signal) => {
    if (options.outerTls !== undefined) throw new Error("https:// proxies need a newer version of Deno");
    // Deno's own API always verifies the certificate.
    return await (options.isUnverified ? node : native).connect(options, signal);
  };
  return { ...native, connect };
}

function createNodeConnect(): TlsAdapter["connect"] {
  const prepareSocket = async ({ host, port, outerTls, beforeHandshake }: TlsConnectOptions, signal?: AbortSignal) => {
    let socket = ignoreErrors(connectTcp(port, host));
    try {
      await waitFor(socket, "connect", signal);
      socket.setNoDelay(true);
      if (outerTls !== undefined) socket = await connectOuterTls(socket, host, outerTls.privateAuthorities, signal);
      const write = (data: Uint8Array) => Promise.resolve(void socket.write(data));
      await beforeHandshake?.({ write, read: () => readNext(socket, signal) });
      return socket;
    } catch (error) {
      socket.destroy();
      throw error;
    }
  };

  return async (options, signal) => {
    const { host, port, authority, servername, protocols, isUnverified, beforeHandshake } = options;
    signal?.throwIfAborted();
    const peer = beforeHandshake === undefined ? { host, port } : { socket: await prepareSocket(options, signal) };
    const alpn = protocols.length > 0 ? { ALPNProtocols: [...protocols] } : {};
    const trust = { ca: authority, servername, rejectUnauthorized: !isUnverified };
    const socket = ignoreErrors(connectTls({ ...peer, ...trust, ...alpn }));
    await waitFor(socket, "secureConnect", signal);
    return socket.setNoDelay(true);
  };
}

async function connectOuterTls(
  socket: Socket,
  host: string,
  authorities: readonly string[],
  signal?: AbortSignal,
): Promise<Socket> {
  const ca = [...rootCertificates, ...authorities];
  const outer = ignoreErrors(connectTls({ socket, host, ca, ...isIP(host) === 0 && { servername: host } }));
  await waitFor(outer, "secureConnect", signal).catch((error) => {
    if (signal?.aborted) throw error;
    throw new Error(`${errorMessage(error)} (if its CA is private, set SSL_CERT_FILE)`, { cause: error });
  });
  return outer;
}

/** Leaves the socket paused, so that nothing is lost between two calls. */
async function readNext(socket: Socket, signal: AbortSignal | undefined): Promise<Uint8Array | undefined> {
  for (;;) {
    const bytes = socket.read();
    if (bytes !== null || socket.destroyed) return bytes ?? undefined;
    await waitFor(socket, "readable", signal);
  }
}

/** Resolves when the socket emits the event. An error, a close or the signal ends the wait and the socket. */
function waitFor(socket: Socket, event: string, signal: AbortSignal | undefined): Promise<void> {
  return new Promise((resolve, reject) => {
    const settle = (finish: () => void) => {
      signal?.removeEventListener("abort", abort);
      socket.off("error", fail).off("close", close).off(event, succeed);
      finish();
    };
    const fail = (error: Error) => {
      settle(() => reject(error));
      socket.destroy();
    };
    const abort = () => fail(signal?.reason);
    const close = () => fail(new Error("the connection was closed"));
    const succeed = () => settle(resolve);
    signal?.addEventListener("abort", abort);
    socket.on("error", fail).on("close", close).on(event, succeed);
    if (signal?.aborted) abort();
  });
}

function ignoreErrors<T extends Socket>(socket: T): T {
  return socket.on("error", () => {/* A close event follows. */});
}

function createNodeTls(connect: TlsAdapter["connect"]): TlsAdapter {
  return {
    connect,
    listen: ({ host, port, certificate, key, protocols, handshakeTimeoutMs }, onConnection) =>
      new Promise((resolve, reject) => {
        const options = { key, cert: certificate, minVersion: "TLSv1.3" as const, ALPNProtocols: [...protocols] };
        const server = createServer({ ...options, handshakeTimeout: handshakeTimeoutMs }, (socket) => {
          socket.on("error", () => {/* A close event follows. */});
          onConnection(socket.setNoDelay(true), socket.alpnProtocol || undefined);
        });
        // A handshake timeout does not close the socket by itself.
        server.on("tlsClientError", (_, socket) => socket.destroy());
        server.on("error", reject);
        server.listen(port, host, () => resolve(server));
      }),
    connectPlain: (host, port) =>
      new Promise((resolve, reject) => {
        const socket = connectTcp(port, host, () => resolve(socket.setNoDelay(true)));
        socket.on("error", reject);
      }),
    listenPlain: (backlog, onConnection) =>
      new Promise((resolve, reject) => {
        const server = createTcpServer((socket) => {
          socket.on("error", () => {/* A close event follows. */});
          onConnection(socket.setNoDelay(true));
        });
        server.on("error", reject);
        server.listen({ host: "127.0.0.1", port: 0, backlog }, () => {
          resolve({ port: (server.address() as AddressInfo).port, close: () => server.close() });
        });
      }),
  };
}
