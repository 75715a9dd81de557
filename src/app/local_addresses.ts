/** Determines the names and addresses by which other nodes know this machine. */
import { hostname, networkInterfaces } from "node:os";
import type { Config } from "../config/options.ts";
import { parseHostPort } from "../config/value_parsers.ts";
import { formatHostPort, type HostPort } from "../broker/server/server_config.ts";
import { DEFAULT_GATEWAY_PORT } from "../broker/gateway/protocol.ts";

const DEFAULT_GATEWAY_ADDRESS: HostPort = { host: "0.0.0.0", port: DEFAULT_GATEWAY_PORT };
export const WILDCARD_HOSTS = ["0.0.0.0", "::"];

/** Returns the address on which the gateway accepts nodes and brokers from other machines. */
export function getGatewayAddress({ brokerAddr }: Pick<Config, "brokerAddr">): HostPort {
  return brokerAddr === undefined ? DEFAULT_GATEWAY_ADDRESS : parseHostPort(brokerAddr)!;
}

/**
 * Expands a listen address into addresses that other nodes can try. External IP addresses come first, since they need
 * no DNS.
 * @param advertiseAddr the value of --advertise-addr, which replaces the expansion
 */
export function listAdvertisedAddresses({ host, port }: HostPort, advertiseAddr: string | undefined): string[] {
  if (advertiseAddr !== undefined) return [advertiseAddr];
  if (!WILDCARD_HOSTS.includes(host)) return [formatHostPort({ host, port })];
  const interfaceAddresses = Object.values(networkInterfaces()).flatMap((addresses) => addresses ?? []);
  const external = interfaceAddresses.filter(({ internal, family }) => !internal && family === "IPv4").map((
    { address },
  ) => address);
  return [...external, hostname(), "127.0.0.1"].map((name) => formatHostPort({ host: name, port }));
}
