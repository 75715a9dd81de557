/** Reads the INFO message that a NATS server sends to every new connection before authentication. */
import { randomBytes } from "node:crypto";
import { readFileSync } from "node:fs";
import { connect, isIP, type Socket } from "node:net";
import { connect as connectTls } from "node:tls";
import * as v from "valibot";
import type { NatsTls } from "../../nats/credentials.ts";
import { type HostPort, hostPort } from "./server_config.ts";

const GREETING_LIMIT = 65_536;
const WEBSOCKET_KEY_BYTES = 16;
const INFO = /INFO (\{.*\})\s*\r\n/;

const greetingSchema = v.object({
  server_name: v.optional(v.string()),
  version: v.optional(v.string()),
  max_payload: v.optional(v.number()),
  /** The JetStream domain, which the server reports to leaf nodes. */
  domain: v.optional(v.string()),
});
export type Greeting = v.InferOutput<typeof greetingSchema>;

/**
 * Returns the server's INFO, or undefined if the endpoint is not a NATS server. Rejects if the connection fails or no
 * data arrives before `signal` is aborted.
 * @param tls for listeners that start with a TLS handshake, such as cluster ports
 */
export async function readGreeting(
  { host, port }: HostPort,
  limit: AbortSignal,
  tls?: NatsTls,
): Promise<Greeting | undefined> {
  const socket = tls === undefined ? connect({ host, port }) : connectSecurely({ host, port }, tls);
  return greetingIn(await firstWords(socket, "", /\n/, limit));
}

/**
 * Like `readServerInfo`, for a WebSocket leaf node listener. The first frame contains the INFO message as plain text,
 * so frames need not be decoded.
 * @param path the path prefix that a reverse proxy requires
 * @param tls undefined for ws://
 */
export async function readWebSocketGreeting(
  { host, port }: HostPort,
  path: string,
  tls: NatsTls | undefined,
  limit: AbortSignal,
): Promise<Greeting | undefined> {
  const request = [
    `GET ${path.replace(/\/+$/, "")}/leafnode HTTP/1.1`,
    `Host: ${hostPort({ host, port })}`,
    "Upgrade: websocket",
    "Connection: Upgrade",
    `Sec-WebSocket-Key: ${randomBytes(WEBSOCKET_KEY_BYTES).toString("base64")}`,
    "Sec-WebSocket-Version: 13",
  ];
  const socket = tls === undefined ? connect({ host, port }) : connectSecurely({ host, port }, tls);
  return greetingIn(await firstWords(socket, `${request.join("\r\n")}\r\n\r\n`, INFO, limit));
}

function connectSecurely({ host, port }: HostPort, { caFile, certFile, keyFile }: NatsTls): Socket {
  const read = (file: string | undefined) => file === undefined ? undefined : readFileSync(file);
  const files = { ca: read(caFile), cert: read(certFile), key: read(keyFile) };
  return connectTls({ host, port, ...files, ...(isIP(host) === 0 ? { servername: host } : {}) });
}

function greetingIn(words: string): Greeting | undefined {
  const info = INFO.exec(words)?.[1];
  try {
    return info === undefined ? undefined : v.parse(greetingSchema, JSON.parse(info));
  } catch {
    return undefined;
  }
}

/**
 * Sends `request` and collects the response until it matches `endPattern`, the socket closes or `signal` is aborted.
 */
function firstWords(socket: Socket, request: string, whole: RegExp, limit: AbortSignal): Promise<string> {
  return new Promise((resolve, reject) => {
    let words = "";
    const end = () => {
      limit.removeEventListener("abort", giveUp);
      socket.destroy();
      resolve(words);
    };
    const fail = (error: Error) => {
      limit.removeEventListener("abort", giveUp);
      socket.destroy();
      reject(error);
    };
    const giveUp = () => words === "" ? fail(new Error("timeout")) : end();
    limit.addEventListener("abort", giveUp, { once: true });
    if (limit.aborted) giveUp();
    socket.on("data", (data) => {
      words += String(data);
      if (whole.test(words) || words.length > GREETING_LIMIT) end();
    });
    socket.on("error", fail);
    socket.once("close", end);
    if (request !== "") socket.write(request);
  });
}
