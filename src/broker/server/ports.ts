/** Which address the embedded broker can listen on, and who is there already. */
import { randomInt } from "node:crypto";
import { createServer } from "node:net";
import { EXIT, MarmotError } from "../../core/errors.ts";
import { type HostPort, hostPort, reachable } from "./server_config.ts";
import { readGreeting } from "./server_info.ts";

/** Systems give ports above these to connections, which would then be in the way of a broker that starts again. */
const LASTING = { first: 23_000, count: 9_000 };
/** on this machine */
const GREETING_TIMEOUT_MS = 500;

/** "free", or why not: the code of the system's error, such as EADDRINUSE, EACCES, EADDRNOTAVAIL. */
export async function probePort({ host, port }: HostPort): Promise<string> {
  const server = createServer();
  return await new Promise((resolve) => {
    server.once("error", (error) => resolve("code" in error ? String(error.code) : error.message));
    server.listen({ host, port, exclusive: true }, () => server.close(() => resolve("free")));
  });
}

/** A port of `host` that nobody listens on at the moment. */
export async function freePort(host: string): Promise<number> {
  const server = createServer();
  return await new Promise((resolve, reject) => {
    server.once("error", reject);
    server.listen({ host, port: 0 }, () => {
      const address = server.address();
      server.close(() => {
        if (address === null || typeof address === "string") reject(new Error(`no free port on ${host}`));
        else resolve(address.port);
      });
    });
  });
}

/** A port that nobody listens on, and that stays free while nobody asks for it by its number. */
export async function lastingPort(host: string): Promise<number> {
  for (let tries = 0; tries < LASTING.count; tries++) {
    const port = randomInt(LASTING.first, LASTING.first + LASTING.count);
    if (await probePort({ host, port }) === "free") return port;
  }
  throw new Error(`no free port on ${host}`);
}

/** Who listens there, in words: a NATS server tells its name when one connects. */
export async function portHolder(address: HostPort): Promise<string> {
  const greeting = await readGreeting(reachable(address), AbortSignal.timeout(GREETING_TIMEOUT_MS)).catch(() =>
    undefined
  );
  if (greeting === undefined) return "another program";
  const name = greeting.server_name ?? "unknown";
  const kind = name.startsWith("marmot-") ? "the embedded broker of another Marmot" : "a NATS server";
  return `${kind} (${name}, version ${greeting.version ?? "unknown"})`;
}

/** The error for the user when an address can't be listened on. @param state a code of Node's */
export function addressRefused(wanted: HostPort, state: string, holder: string): MarmotError {
  const address = hostPort(wanted);
  const states: Record<string, string> = {
    EADDRINUSE: `${holder} listens there`,
    EACCES: "this user may not listen on that port",
    EADDRNOTAVAIL: "this machine has no such address",
    // what Deno makes of it
    EINVAL: "this machine has no such address",
    ENOTFOUND: "there is no host of that name",
  };
  return new MarmotError(
    `Cannot start the embedded broker on ${address}: ${states[state] ?? state}. ` +
      "Give a free address with --listen HOST:PORT, or use that server with --nats-url.",
    EXIT.broker,
  );
}
