/** Determines the names and addresses by which other nodes know this machine. */
import { hostname, networkInterfaces } from "node:os";
import type { Config } from "../config/options.ts";
import { parseHostPort } from "../config/value_parsers.ts";
import { type HostPort, hostPort } from "../broker/server/server_config.ts";

const DOOR: HostPort = { host: "0.0.0.0", port: 4223 };
export const EVERY_ADDRESS = ["0.0.0.0", "::"];

/** Returns the address on which the gateway accepts nodes and brokers from other machines. */
export function doorAddress({ brokerAddr }: Pick<Config, "brokerAddr">): HostPort {
  return brokerAddr === undefined ? DOOR : parseHostPort(brokerAddr)!;
}

/**
 * Expands a listen address into addresses that other nodes can try. External IP addresses come first, since they need
 * no DNS.
 */
export function addressesOf({ host, port }: HostPort): string[] {
  if (!EVERY_ADDRESS.includes(host)) return [hostPort({ host, port })];
  const found = Object.values(networkInterfaces()).flatMap((addresses) => addresses ?? []);
  const outside = found.filter(({ internal, family }) => !internal && family === "IPv4").map(({ address }) => address);
  return [...outside, hostname(), "127.0.0.1"].map((known) => hostPort({ host: known, port }));
}

/** Returns the node's display name, which consists of the host name and the database path. */
export function nameOfHere(dbPath: string): string {
  return `${hostname()}:${dbPath}`;
}
