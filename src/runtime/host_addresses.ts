/** Tries every address of a host name, because a name can lead to several gateways with different certificates. */
import dns from "node:dns";
import { isIP } from "node:net";
import { promisify } from "node:util";
import { untilAborted } from "../core/async.ts";
import { errorCode } from "../core/errors.ts";
import { raceStaggered } from "./staggered_connect.ts";
import type { TlsAdapter } from "./tls_interface.ts";

const NO_CONNECTION_CODES = ["ECONNREFUSED", "EHOSTUNREACH", "ENETUNREACH", "EADDRNOTAVAIL", "EAFNOSUPPORT"];

/** Returns the IP addresses of a host, in the resolver's order. */
export async function resolveHost(host: string, signal?: AbortSignal): Promise<string[]> {
  if (isIP(host) !== 0) return [host];
  // On Deno 2.6, the lookup of node:dns/promises prints a deprecation warning about punycode.
  const lookup = promisify(dns.lookup)(host, { all: true });
  const found = await (signal === undefined ? lookup : untilAborted(lookup, signal));
  return [...new Set(found.map(({ address }) => address))];
}

/** Makes `connect` try the host's addresses until a handshake succeeds. */
export function withEveryAddress(connect: TlsAdapter["connect"]): TlsAdapter["connect"] {
  return async (options, signal) => {
    // The host is then a proxy, which resolves the gateway's name itself.
    if (options.beforeHandshake !== undefined) return await connect(options, signal);
    const hosts = await resolveHost(options.host, signal);
    if (hosts.length === 1) return await connect({ ...options, host: hosts[0]! }, signal);
    const decided = new AbortController();
    const canceled = signal === undefined ? decided.signal : AbortSignal.any([signal, decided.signal]);
    try {
      return await raceStaggered(hosts, (host) => connect({ ...options, host }, canceled), (late) => late.destroy());
    } catch (error) {
      // A wrong certificate says more than an address at which nothing listens.
      const { errors } = error as AggregateError;
      throw signal?.reason ?? errors.find((one) => !NO_CONNECTION_CODES.includes(errorCode(one) ?? "")) ?? errors[0];
    } finally {
      decided.abort();
    }
  };
}
