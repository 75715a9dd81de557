/** Stores the addresses and CA certificates of a member's gateways in its data directory. */
import { join } from "node:path";
import { type MemberFile, readMember, writeMember } from "../state/membership_file.ts";
import type { Invitation } from "../broker/gateway/invitation.ts";
import type { KnownDoors } from "../broker/autocluster/peer.ts";
import { readIfThere } from "../state/data_directory.ts";
import { writeFileAtomic } from "../runtime/atomic_file.ts";

/** The file in the data directory that contains the trusted CA certificates. */
export const AUTHORITY_FILE = "member-ca.pem";
/** The maximum number of fallback addresses, which belong to former brokers or broker candidates. */
const POSSIBLE_ADDRESSES = 16;

/**
 * Saves the current gateways and their certificates. The addresses used to join are always kept, because a gateway
 * knows only its machine's addresses and not those of a router in front of it.
 * @param current The HOST:PORT to which this node is connected.
 * @returns the addresses in order of preference: this node's gateway, the current one, other gateways, then fallbacks
 */
export function rememberDoors(folder: string, { running = [], offered = [] }: KnownDoors, current: string): string[] {
  const file = join(folder, AUTHORITY_FILE);
  const before = readMember(folder)!;
  const { joined = before.addresses } = before;
  // No gateways are listed if the cluster has shrunk back to the seed node's broker.
  const authority = running[0]?.authority ?? before.authority ?? readIfThere(file) ?? "";
  const own = running.filter(({ key }) => key === before.key);
  const doors = [...own, ...running.filter((door) => !own.includes(door))];
  const others = offered.filter(({ key }) => key !== before.key);
  const surely = new Set(own.flatMap((door) => door.addresses));
  if (before.addresses.includes(current)) surely.add(current);
  for (const address of [...doors.flatMap((door) => door.addresses), ...joined]) surely.add(address);
  const possibly = new Set([...others.flatMap((door) => door.addresses), ...before.addresses]).difference(surely);
  const addresses = [...surely, ...[...possibly].slice(0, POSSIBLE_ADDRESSES)];
  // Trust only the current certificates, because a forgotten node still has its own.
  const authorities = running.length > 0 ? doors.map((door) => door.authority) : [authority];
  writeFileAtomic(file, [...authorities, ...others.map((door) => door.authority)].join(""));
  writeMember(folder, { ...before, joined, authority, addresses });
  return addresses;
}

/**
 * Saves the gateway that admitted this node. Previously known gateways are kept if they belong to the same cluster.
 * @returns a function that restores the previous state
 */
export function rememberInvitation(folder: string, { authority }: Invitation, member: MemberFile): () => void {
  const file = join(folder, AUTHORITY_FILE);
  const [before, authorities] = [readMember(folder), readIfThere(file) ?? ""];
  const isSame = before !== undefined && authorities.includes(authority);
  const { addresses } = member;
  const joined = isSame ? [...new Set([...addresses, ...before.joined ?? before.addresses])] : addresses;
  const all = isSame ? [...new Set([...joined, ...before.addresses])] : addresses;
  if (!isSame) writeFileAtomic(file, authority);
  writeMember(folder, { ...member, joined, authority, addresses: all });
  return () => {
    if (authorities !== "") writeFileAtomic(file, authorities);
    writeMember(folder, before);
  };
}
