/** Selects the TLS adapter for this runtime, and implements the usual one with node:tls. */
import { type AddressInfo, Server } from "node:net";
import { createServer } from "node:tls";
import { createDenoTls, getDenoTlsSource } from "./deno_tls.ts";
import type { TlsAdapter } from "./tls_interface.ts";

let isNodeTlsComplete: boolean | undefined;

/**
 * Returns false on Deno 2.6. Its TLS server is not a `net.Server` and ignores ALPN and the listen address, and its
 * client emits `secureConnect` even if the handshake has failed.
 */
function canUseNodeTls(): boolean {
  return isNodeTlsComplete ??= createServer() instanceof Server;
}

export function createTlsAdapter(): TlsAdapter {
  const node = createNodeTls();
  if (canUseNodeTls()) return node;
  const native = createDenoTls();
  // Deno's own API always verifies the certificate.
  return { ...native, connect: (options, signal) => (options.isUnverified ? node : native).connect(options, signal) };
}

/** Returns an expression that creates the adapter in a worker thread that is started from source text. */
export function getTlsAdapterSource(): string {
  return canUseNodeTls() ? `(${createNodeTls})()` : getDenoTlsSource();
}

/** This function is also used as source text, so it must not refer to module scope. */
function createNodeTls(): TlsAdapter {
  const tls = process.getBuiltinModule("node:tls");
  const net = process.getBuiltinModule("node:net");
  return {
    connect: ({ host, port, authority, servername, protocols, isUnverified }, signal) =>
      new Promise((resolve, reject) => {
        signal?.throwIfAborted();
        const alpn = protocols.length > 0 ? { ALPNProtocols: [...protocols] } : {};
        const socket = tls.connect({
          host,
          port,
          ca: authority,
          servername,
          rejectUnauthorized: !isUnverified,
          ...alpn,
        });
        const fail = (error: Error) => {
          signal?.removeEventListener("abort", abort);
          reject(error);
        };
        const abort = () => {
          fail(signal?.reason);
          socket.destroy();
        };
        signal?.addEventListener("abort", abort);
        socket.on("error", fail);
        socket.once("close", () => fail(new Error("the connection was closed")));
        socket.once("secureConnect", () => {
          signal?.removeEventListener("abort", abort);
          resolve(socket.setNoDelay(true));
        });
      }),
    listen: ({ host, port, certificate, key, protocols, handshakeTimeoutMs }, onConnection) =>
      new Promise((resolve, reject) => {
        const options = { key, cert: certificate, minVersion: "TLSv1.3" as const, ALPNProtocols: [...protocols] };
        const server = tls.createServer({ ...options, handshakeTimeout: handshakeTimeoutMs }, (socket) => {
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
        const socket = net.connect(port, host, () => resolve(socket.setNoDelay(true)));
        socket.on("error", reject);
      }),
    listenPlain: (backlog, onConnection) =>
      new Promise((resolve, reject) => {
        const server = net.createServer((socket) => {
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
