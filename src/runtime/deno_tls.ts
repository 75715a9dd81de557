/**
 * Implements the TLS adapter with Deno's own API, for versions whose node:tls is incomplete. Other versions do not use
 * it, because this API cannot reject TLS 1.2, and keeps the socket of an abandoned handshake open until the peer
 * responds or disconnects.
 */
import { verify, X509Certificate } from "node:crypto";
import { existsSync, readdirSync } from "node:fs";
import process from "node:process";
import { Duplex } from "node:stream";
import { setTimeout as sleep } from "node:timers/promises";
import { resolveHost } from "./host_addresses.ts";
import type { NativeConnection, NativeStream, PlainExchange, TlsAdapter } from "./tls_interface.ts";

/** The part of `Deno.TlsConn` that the adapter uses. */
interface TlsConnection extends NativeConnection {
  handshake(): Promise<{ alpnProtocol: string | null }>;
}

/** The undocumented method on which node:tls bases `getPeerCertificate`. */
type WithInternals = { internal: symbol } & Record<symbol, { getPeerCertificate: symbol }>;
type WithPeerCertificate = Record<symbol, (detailed: boolean) => { raw: Uint8Array }>;

export function createDenoTls(): TlsAdapter {
  const connect: TlsAdapter["connect"] = async (options, signal) => {
    const { host, port, authority, servername, protocols, beforeHandshake } = options;
    const tcp = await dialAny(host, port, signal);
    tcp.setNoDelay(true);
    if (beforeHandshake !== undefined) await exchangePlain(tcp, beforeHandshake, signal);
    const tls = await Deno.startTls(tcp, { hostname: servername, caCerts: [authority], alpnProtocols: [...protocols] });
    const close = () => tls[Symbol.dispose]();
    signal?.addEventListener("abort", close);
    try {
      signal?.throwIfAborted();
      await tls.handshake();
      // Deno adds `caCerts` to the CAs that the process trusts, such as those in DENO_CERT, instead of replacing them.
      const runtime = Deno as unknown as WithInternals;
      const { getPeerCertificate } = runtime[runtime.internal]!;
      const { raw } = (tls as unknown as WithPeerCertificate)[getPeerCertificate]!(false);
      if (!isSignedBy(raw, authority)) throw new Error("invalid peer certificate: it was issued by another CA");
      return toDuplex(tls);
    } catch (error) {
      close();
      throw signal?.reason ?? error;
    } finally {
      signal?.removeEventListener("abort", close);
    }
  };

  const listen: TlsAdapter["listen"] = (options, onConnection) =>
    Promise.try(() => {
      const { host, port, certificate, key, protocols, handshakeTimeoutMs } = options;
      const listener = Deno.listenTls({ hostname: host, port, cert: certificate, key, alpnProtocols: [...protocols] });
      disableNagle(listener.addr.port);
      const serve = (tls: TlsConnection) => {
        const close = () => tls[Symbol.dispose]();
        const timer = setTimeout(close, handshakeTimeoutMs);
        void tls.handshake().finally(() => clearTimeout(timer))
          .then(({ alpnProtocol }) => onConnection(toDuplex(tls), alpnProtocol ?? undefined), close);
      };
      void acceptAll(listener, serve);
      return listener;
    });

  const wrapPlain = (tcp: Awaited<ReturnType<typeof dialAny>>) => {
    tcp.setNoDelay(true);
    return toDuplex(tcp);
  };

  const listenPlain: TlsAdapter["listenPlain"] = (tcpBacklog, onConnection) =>
    Promise.try(() => {
      const listener = Deno.listen({ hostname: "127.0.0.1", port: 0, tcpBacklog });
      void acceptAll(listener, (tcp) => onConnection(wrapPlain(tcp)));
      return { port: listener.addr.port, close: () => listener.close() };
    });

  return { connect, listen, connectPlain: (host, port) => dialAny(host, port).then(wrapPlain), listenPlain };
}

/** Tries every address of the host, whereas `Deno.connect` tries only the first. */
async function dialAny(host: string, port: number, signal?: AbortSignal) {
  let failure: unknown;
  for (const address of await resolveHost(host, signal)) {
    signal?.throwIfAborted();
    try {
      return await Deno.connect({ hostname: address, port, signal });
    } catch (error) {
      failure = error;
    }
  }
  throw signal?.reason ?? failure;
}

/** Runs `action` on a connection that has not been wrapped in a stream, and closes the connection if that fails. */
async function exchangePlain(
  connection: NativeConnection,
  action: (connection: PlainExchange) => Promise<void>,
  signal?: AbortSignal,
): Promise<void> {
  const READ_BYTES = 4_096;
  const close = () => connection[Symbol.dispose]();
  const write = async (data: Uint8Array) => {
    for (let offset = 0; offset < data.length;) offset += await connection.write(data.subarray(offset));
  };
  const read = async () => {
    const buffer = new Uint8Array(READ_BYTES);
    const length = await connection.read(buffer);
    return length === null ? undefined : buffer.subarray(0, length);
  };
  signal?.addEventListener("abort", close);
  try {
    await action({ write, read });
  } catch (error) {
    close();
    throw signal?.reason ?? error;
  } finally {
    signal?.removeEventListener("abort", close);
  }
}

async function acceptAll<T>(listener: { accept(): Promise<T> }, serve: (connection: T) => void): Promise<void> {
  const ACCEPT_RETRY_MS = 100;
  for (;;) {
    try {
      serve(await listener.accept());
    } catch (error) {
      if (error instanceof Deno.errors.BadResource) return;
      // The listener is still open. The process may be out of file descriptors, for example.
      await sleep(ACCEPT_RETRY_MS);
    }
  }
}

/**
 * Disables Nagle's algorithm for a listener's future connections, where it would delay messages by 40 ms. Deno has no
 * such option and hides the descriptor, so this finds it by its port. It needs Linux and access to the C library.
 */
function disableNagle(port: number): void {
  const [LIBRARY, DESCRIPTORS, IPPROTO_TCP, TCP_NODELAY, PORT_OFFSET] = ["libc.so.6", "/proc/self/fd", 6, 1, 2];
  const mayLoad = Deno.permissions.querySync({ name: "ffi", path: LIBRARY }).state === "granted";
  if (process.platform !== "linux" || !mayLoad || !existsSync(DESCRIPTORS)) return;
  const library = Deno.dlopen(LIBRARY, {
    getsockname: { parameters: ["i32", "buffer", "buffer"], result: "i32" },
    setsockopt: { parameters: ["i32", "i32", "i32", "buffer", "u32"], result: "i32" },
  });
  for (const descriptor of readdirSync(DESCRIPTORS).map(Number)) {
    const [address, enabled] = [new Uint8Array(PORT_OFFSET + 2), Int32Array.of(1)];
    const isSocket = library.symbols.getsockname(descriptor, address, Uint32Array.of(address.length)) === 0;
    if (!isSocket || new DataView(address.buffer).getUint16(PORT_OFFSET) !== port) continue;
    library.symbols.setsockopt(descriptor, IPPROTO_TCP, TCP_NODELAY, enabled, enabled.byteLength);
  }
  library.close();
}

function toDuplex(connection: NativeConnection): NativeStream {
  const MAX_RECORD_BYTES = 16_384;
  const buffer = new Uint8Array(MAX_RECORD_BYTES);
  const writeAll = async (data: Uint8Array) => {
    stream.unused = undefined;
    for (let offset = 0; offset < data.length;) offset += await connection.write(data.subarray(offset));
  };
  const stream: NativeStream = new Duplex({
    allowHalfOpen: false,
    read: () => {
      stream.unused = undefined;
      void connection.read(buffer).then(
        (length) => stream.push(length === null ? null : buffer.slice(0, length)),
        (error) => stream.destroy(error),
      );
    },
    write: (data, _encoding, done) => void writeAll(data).then(() => done(), done),
    final: (done) => void connection.closeWrite().then(() => done(), done),
    destroy: (error, done) => {
      connection[Symbol.dispose]();
      done(error);
    },
  });
  stream.unused = connection;
  return stream.on("error", () => {/* A close event follows. */});
}

/**
 * Returns true if one of the CAs signed the certificate (DER) with SHA-256, as gateway CAs do. Deno 2.6 lacks
 * `X509Certificate.verify`. The TLS library has already parsed the certificate and checked its name and validity.
 */
function isSignedBy(certificate: Uint8Array, authorities: string): boolean {
  /** Returns the bounds of the contents of the DER element at `offset`. */
  const locate = (offset: number) => {
    const first = certificate[offset + 1]!;
    const start = offset + 2 + (first < 0x80 ? 0 : first - 0x80);
    const length = first < 0x80 ? first : certificate.subarray(offset + 2, start).reduce((sum, n) => sum * 256 + n, 0);
    return { start, end: start + length };
  };
  // A certificate is a sequence of the signed data, the algorithm and the signature (RFC 5280, section 4.1).
  const { start } = locate(0);
  const { end } = locate(start);
  const bits = locate(locate(end).end);
  // The first byte of a bit string counts its padding.
  const [signed, signature] = [certificate.slice(start, end), certificate.slice(bits.start + 1, bits.end)];
  const pems = authorities.match(/-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----/g) ?? [];
  return pems.some((pem) => verify("sha256", signed, new X509Certificate(pem).publicKey, signature));
}
