/** Decides from the gateways' reports whether the revocation of a key is in effect. */
import type { BrokerTopology } from "../server/cluster_topology.ts";
import type { Access } from "./access_registry.ts";

export interface RevocationContext {
  readonly access: Access;
  readonly brokers: BrokerTopology;
  /** The nodes that responded to a status poll. */
  readonly running: readonly { readonly key?: string | undefined; readonly name: string }[];
  /** True if the command runs on a seed node that admitted the key, and has removed the key from its files. */
  readonly isRemovedAtSeed: boolean;
}

export interface RevocationProgress {
  /** Names of the gateways that may still accept the key. The revocation is in effect once this is empty. */
  readonly unconfirmed: readonly string[];
  /** Names of the offline gateways, which apply the revocation when they return. */
  readonly offline: readonly string[];
}

export function computeRevocationProgress(
  key: string,
  { access: { gateways }, brokers: { cluster, over }, running, isRemovedAtSeed }: RevocationContext,
): RevocationProgress {
  const inviters = Object.entries(gateways).filter(([, report]) => report.admitted.includes(key))
    .map(([key, { name, isSeed }]) => ({ key, name, isSeed }));
  const hosts = cluster?.ready ? cluster.members : over ? [over.by] : inviters.filter(({ isSeed }) => isSeed);
  // Even a gateway without a report drops a key that has left the cluster's user list or the seed's member files.
  const isDelisted = cluster?.ready ? !cluster.users.includes(key) : isRemovedAtSeed;
  if (hosts.length === 0) return { unconfirmed: isDelisted ? [] : ["the node that invited it"], offline: [] };

  const hasApplied = (gateway: string) => gateways[gateway]?.applied.includes(key) ?? isDelisted;
  // Some broker is serving this command, so its gateway is not offline even if it missed the status poll.
  const isAnyApplied = hosts.some((host) => hasApplied(host.key));
  const [unconfirmed, offline]: [string[], string[]] = [[], []];
  for (const [gateway, name] of new Map([...hosts, ...inviters].map(({ key, name }) => [key, name]))) {
    if (gateway === key || hasApplied(gateway)) continue;
    // The first node reports no key. A node that has replaced it can have its name.
    const isRunning = running.some((node) => node.key === undefined ? node.name === name : node.key === gateway);
    (isAnyApplied && !isRunning && gateway in gateways ? offline : unconfirmed).push(name);
  }
  return { unconfirmed, offline };
}
