/** What others know this machine by. */
import { hostname, networkInterfaces } from "node:os";
import type { Config } from "../config/options.ts";
import { parseHostPort } from "../config/value_parsers.ts";
import { type HostPort, hostPort } from "../broker/server/server_config.ts";

const DOOR: HostPort = { host: "0.0.0.0", port: 4223 };
export const EVERY_ADDRESS = ["0.0.0.0", "::"];

/** Where nodes and brokers of other machines come in. */
export function doorAddress({ brokerAddr }: Pick<Config, "brokerAddr">): HostPort {
  return brokerAddr === undefined ? DOOR : parseHostPort(brokerAddr)!;
}

/** Addresses first, since a name needs a name service. */
export function addressesOf({ host, port }: HostPort): string[] {
  if (!EVERY_ADDRESS.includes(host)) return [hostPort({ host, port })];
  const found = Object.values(networkInterfaces()).flatMap((addresses) => addresses ?? []);
  const outside = found.filter(({ internal, family }) => !internal && family === "IPv4").map(({ address }) => address);
  return [...outside, hostname(), "127.0.0.1"].map((known) => hostPort({ host: known, port }));
}

/** Machine and database, for people. */
export function nameOfHere(dbPath: string): string {
  return `${hostname()}:${dbPath}`;
}
