/** Finds free ports for the embedded broker and identifies the process that occupies a port. */
import { randomInt } from "node:crypto";
import { createSocket } from "node:dgram";
import { createServer } from "node:net";
import { errorCode, EXIT, MarmotError } from "../../core/errors.ts";
import { formatHostPort, type HostPort, toConnectableAddress } from "./server_config.ts";
import { readServerInfo } from "./server_info.ts";

/** A range below the ephemeral ports, so that an outgoing connection cannot take a stopped broker's port. */
const STABLE_PORT_RANGE = { first: 23_000, count: 9_000 };
/** The probe is local, so a short timeout is sufficient. */
const SERVER_INFO_TIMEOUT_MS = 500;

/** Tries to bind an address. Returns "free" or an error code such as EADDRINUSE, EACCES or EADDRNOTAVAIL. */
export async function probePort({ host, port }: HostPort): Promise<string> {
  const server = createServer();
  return await new Promise((resolve) => {
    server.once("error", (error) => resolve("code" in error ? String(error.code) : error.message));
    server.listen({ host, port, exclusive: true }, () => server.close(() => resolve("free")));
  });
}

/**
 * Keeps other Marmot processes from choosing a TCP port while its broker restarts, by binding the UDP port of the same
 * number. Unlike a lock file, that works across users, and applies to exactly one network namespace.
 * @returns undefined if the port is already reserved. Where UDP is not permitted, the reservation has no effect.
 */
export function reservePort(port: number): Promise<Disposable | undefined> {
  const socket = createSocket("udp4");
  return new Promise((resolve) => {
    socket.once("error", (error) => {
      socket.close();
      resolve(errorCode(error) === "EADDRINUSE" ? undefined : { [Symbol.dispose]() {} });
    });
    socket.bind(port, "127.0.0.1", () => resolve({ [Symbol.dispose]: () => void socket.close() }));
  });
}

/** Like `probePort`, but a reserved port counts as in use. */
export async function probeUnreservedPort(address: HostPort): Promise<string> {
  const state = await probePort(address);
  if (state !== "free") return state;
  using reservation = await reservePort(address.port);
  return reservation === undefined ? "EADDRINUSE" : "free";
}

/** Returns a free port outside the ephemeral range, which stays free unless a process binds it explicitly. */
export async function findStablePort(host: string): Promise<number> {
  for (let attempt = 0; attempt < STABLE_PORT_RANGE.count; attempt++) {
    const port = randomInt(STABLE_PORT_RANGE.first, STABLE_PORT_RANGE.first + STABLE_PORT_RANGE.count);
    if (await probeUnreservedPort({ host, port }) === "free") return port;
  }
  throw new Error(`no free port on ${host}`);
}

/** Describes the process that listens on an address. A NATS server is identified by its INFO message. */
export async function describePortHolder(address: HostPort): Promise<string> {
  const serverInfo = await readServerInfo(toConnectableAddress(address), AbortSignal.timeout(SERVER_INFO_TIMEOUT_MS))
    .catch(() => undefined);
  if (serverInfo === undefined) return "another process";
  const name = serverInfo.server_name ?? "unknown";
  const kind = name.startsWith("marmot-") ? "another Marmot node's embedded broker" : "a NATS server";
  return `${kind} (${name}, version ${serverInfo.version ?? "unknown"})`;
}

/** Builds the user-facing error for an address that cannot be bound. `code` is a result of `probePort`. */
export function createListenError(requested: HostPort, code: string, holder: string): MarmotError {
  const address = formatHostPort(requested);
  const descriptions: Record<string, string> = {
    EADDRINUSE: `${holder} is already listening on it`,
    EACCES: "this user has no permission to listen on that port",
    EADDRNOTAVAIL: "the address does not belong to this machine",
    // Deno reports EADDRNOTAVAIL as EINVAL.
    EINVAL: "the address does not belong to this machine",
    ENOTFOUND: "host not found",
  };
  return new MarmotError(
    `Cannot start the embedded broker on ${address}: ${descriptions[code] ?? code}. ` +
      "Choose a free address with --listen HOST:PORT, or connect to an existing server with --nats-url.",
    EXIT.broker,
  );
}
