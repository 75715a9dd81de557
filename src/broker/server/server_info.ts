/** Reads the INFO message that a NATS server sends to every new connection before authentication. */
import { randomBytes } from "node:crypto";
import { readFileSync } from "node:fs";
import { connect, isIP, type Socket } from "node:net";
import { connect as connectTls } from "node:tls";
import * as v from "valibot";
import type { NatsTls } from "../../nats/options.ts";
import { formatHostPort, type HostPort } from "./server_config.ts";
import { unlessFailing } from "../../core/errors.ts";

const MAX_RESPONSE_LENGTH = 65_536;
const WEBSOCKET_KEY_BYTES = 16;
const INFO_PATTERN = /INFO (\{.*\})\s*\r\n/;

const serverInfoSchema = v.object({
  server_name: v.optional(v.string()),
  version: v.optional(v.string()),
  max_payload: v.optional(v.number()),
  /** The JetStream domain, which the server reports to leaf nodes. */
  domain: v.optional(v.string()),
});
export type NatsServerInfo = v.InferOutput<typeof serverInfoSchema>;

/**
 * Returns the server's INFO, or undefined if the endpoint is not a NATS server. Rejects if the connection fails or no
 * data arrives before `signal` is aborted.
 * @param tls for listeners that start with a TLS handshake, such as cluster ports
 */
export async function readServerInfo(
  address: HostPort,
  signal: AbortSignal,
  tls?: NatsTls,
): Promise<NatsServerInfo | undefined> {
  const socket = openSocket(address, tls);
  return parseServerInfo(await readResponse(socket, "", /\n/, signal));
}

/**
 * Like `readServerInfo`, for a WebSocket leaf node listener. The first frame contains the INFO message as plain text,
 * so frames need not be decoded.
 * @param path the path prefix that a reverse proxy requires
 * @param tls undefined for ws://
 */
export async function readWebSocketServerInfo(
  address: HostPort,
  path: string,
  tls: NatsTls | undefined,
  signal: AbortSignal,
): Promise<NatsServerInfo | undefined> {
  const request = [
    `GET ${path.replace(/\/+$/, "")}/leafnode HTTP/1.1`,
    `Host: ${formatHostPort(address)}`,
    "Upgrade: websocket",
    "Connection: Upgrade",
    `Sec-WebSocket-Key: ${randomBytes(WEBSOCKET_KEY_BYTES).toString("base64")}`,
    "Sec-WebSocket-Version: 13",
  ];
  const socket = openSocket(address, tls);
  return parseServerInfo(await readResponse(socket, `${request.join("\r\n")}\r\n\r\n`, INFO_PATTERN, signal));
}

function openSocket({ host, port }: HostPort, tls: NatsTls | undefined): Socket {
  if (tls === undefined) return connect({ host, port });
  const read = (file: string | undefined) => file === undefined ? undefined : readFileSync(file);
  const files = { ca: read(tls.caFile), cert: read(tls.certFile), key: read(tls.keyFile) };
  return connectTls({ host, port, ...files, ...(isIP(host) === 0 ? { servername: host } : {}) });
}

function parseServerInfo(response: string): NatsServerInfo | undefined {
  const info = INFO_PATTERN.exec(response)?.[1];
  return info === undefined ? undefined : unlessFailing(() => v.parse(serverInfoSchema, JSON.parse(info)));
}

/**
 * Sends `request` and collects the response until it matches `endPattern`, the socket closes or `signal` is aborted.
 */
function readResponse(socket: Socket, request: string, endPattern: RegExp, signal: AbortSignal): Promise<string> {
  const { promise, resolve, reject } = Promise.withResolvers<string>();
  let response = "";
  const end = () => resolve(response);
  const onAbort = () => response === "" ? reject(new Error("timeout")) : end();
  signal.addEventListener("abort", onAbort, { once: true });
  if (signal.aborted) onAbort();
  socket.on("data", (data) => {
    response += String(data);
    if (endPattern.test(response) || response.length > MAX_RESPONSE_LENGTH) end();
  });
  socket.on("error", reject);
  socket.once("close", end);
  if (request !== "") socket.write(request);
  return promise.finally(() => {
    signal.removeEventListener("abort", onAbort);
    socket.destroy();
  });
}
