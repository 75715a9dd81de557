/** Stores the addresses and CA certificates of a member's gateways in its data directory. */
import { join } from "node:path";
import { readIfExists } from "../runtime/files.ts";
import { type MemberFile, readMemberFile, writeMemberFile } from "../state/membership_file.ts";
import { type FoundGateways, probeGateway } from "../broker/gateway/client.ts";
import { GatewayStore } from "../broker/gateway/store.ts";
import { ClusterPlanStore } from "../broker/server/cluster_topology.ts";
import type { Invitation } from "../broker/gateway/invitation.ts";
import type { KnownGateways } from "../broker/autocluster/peer.ts";
import { writeFileAtomic } from "../runtime/atomic_file.ts";
import { listAdvertisedAddresses } from "./local_addresses.ts";

/** The file in the data directory that contains the trusted CA certificates. */
export const AUTHORITY_FILE = "member-ca.pem";
/** The maximum number of fallback addresses, which belong to former brokers or broker candidates. */
const MAX_FALLBACK_ADDRESSES = 16;

/**
 * Saves the current gateways and their certificates. The addresses used to join are always kept, because a gateway
 * knows only its machine's addresses and not those of a router in front of it.
 * @param current The HOST:PORT to which this node is connected.
 * @returns the addresses in order of preference: this node's gateway, the current one, other gateways, then fallbacks
 */
export function saveGateways(folder: string, { running = [], offered = [] }: KnownGateways, current: string): string[] {
  const file = join(folder, AUTHORITY_FILE);
  const before = readMemberFile(folder)!;
  const { joined = before.addresses, announced = [] } = before;
  // No gateways are listed if the cluster has shrunk back to the seed node's broker.
  const authority = running[0]?.authority ?? before.authority ?? readIfExists(file) ?? "";
  const own = running.filter(({ key }) => key === before.key);
  const gateways = [...own, ...running.filter((gateway) => !own.includes(gateway))];
  const candidates = offered.filter(({ key }) => key !== before.key);
  const preferred = new Set(own.flatMap((gateway) => gateway.addresses));
  if (before.addresses.includes(current)) preferred.add(current);
  for (const address of [...gateways.flatMap((gateway) => gateway.addresses), ...joined, ...announced]) {
    preferred.add(address);
  }
  const fallbacks = new Set([...candidates.flatMap((gateway) => gateway.addresses), ...before.addresses]).difference(
    preferred,
  );
  const addresses = [...preferred, ...[...fallbacks].slice(0, MAX_FALLBACK_ADDRESSES)];
  // Trust only the current certificates, because a forgotten node still has its own.
  const authorities = running.length > 0 ? gateways.map((gateway) => gateway.authority) : [authority];
  writeFileAtomic(file, [...authorities, ...candidates.map((gateway) => gateway.authority)].join(""));
  writeMemberFile(folder, { ...before, joined, authority, addresses });
  return addresses;
}

/**
 * Omits the addresses that lead to this node's own gateway while it has no broker, unless no other remains. An
 * invitation also has addresses such as 127.0.0.1, which mean another machine here.
 */
export async function omitOwnGateway(folder: string, addresses: string[]): Promise<string[]> {
  const own = new GatewayStore(folder).settings();
  if (own === undefined || new ClusterPlanStore(folder).read()?.ready === true) return addresses;
  const local = listAdvertisedAddresses(own.listen, undefined);
  const isOwn = await Promise.all(addresses.map((one) => local.includes(one) && probeGateway(one, own.authority)));
  return isOwn.includes(false) ? addresses.filter((_, index) => !isOwn[index]) : addresses;
}

/** Adds the addresses that a gateway has announced after moving, and returns the addresses of all gateways. */
export function saveMovedGateway(folder: string, announced: readonly string[]): string[] {
  const before = readMemberFile(folder)!;
  const addresses = [...new Set([...before.addresses, ...announced])];
  writeMemberFile(folder, { ...before, joined: before.joined ?? before.addresses, announced, addresses });
  return addresses;
}

/** Adds the gateways of a voucher until `saveGateways` replaces them. Returns false if all were known. */
export function saveFoundGateways(folder: string, { addresses, authorities }: FoundGateways): boolean {
  const file = join(folder, AUTHORITY_FILE);
  const trusted = readIfExists(file) ?? "";
  const added = authorities.filter((authority) => !trusted.includes(authority));
  if (added.length === 0) return false;
  saveMovedGateway(folder, addresses);
  writeFileAtomic(file, trusted + added.join(""));
  return true;
}

/**
 * Saves the gateway that admitted this node. Previously known gateways are kept if they belong to the same cluster.
 * @param trusted the CA certificates for which that gateway has vouched, starting with its own
 * @returns a function that restores the previous state
 */
export function saveMembership(
  folder: string,
  invitation: Invitation,
  member: MemberFile,
  trusted: readonly string[] = [invitation.authority],
): () => void {
  const file = join(folder, AUTHORITY_FILE);
  const [before, authorities] = [readMemberFile(folder), readIfExists(file) ?? ""];
  const isSameCluster = before !== undefined && trusted.some((authority) => authorities.includes(authority));
  const { addresses } = member;
  const joined = isSameCluster ? [...new Set([...addresses, ...before.joined ?? before.addresses])] : addresses;
  const all = isSameCluster ? [...new Set([...joined, ...before.addresses])] : addresses;
  const kept = isSameCluster ? authorities : "";
  writeFileAtomic(file, kept + trusted.filter((authority) => !kept.includes(authority)).join(""));
  writeMemberFile(folder, { ...member, joined, authority: trusted[0], addresses: all });
  return () => {
    if (authorities !== "") writeFileAtomic(file, authorities);
    writeMemberFile(folder, before);
  };
}
