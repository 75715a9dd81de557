/** How a member reaches its cluster, beside its database: the doors, and the certificates that they are known by. */
import { join } from "node:path";
import { type MemberFile, readMember, writeMember } from "../state/membership_file.ts";
import type { Invitation } from "../broker/gateway/invitation.ts";
import type { KnownDoors } from "../broker/autocluster/peer.ts";
import { readIfThere } from "../state/data_directory.ts";
import { writeFileAtomic } from "../runtime/atomic_file.ts";

/** in the folder beside the database */
export const AUTHORITY_FILE = "member-ca.pem";
/** Of addresses that may lead to a broker one day, or again, so many are kept */
const POSSIBLE_ADDRESSES = 16;

/**
 * Nothing that it has been reached by is forgotten: the doors know the addresses of their machines, and not that of a router.
 * @param current HOST:PORT that this node is connected to
 * @returns the addresses: of this node's own door, the current one, those of the other doors, and what may be of use
 */
export function rememberDoors(folder: string, { running = [], offered = [] }: KnownDoors, current: string): string[] {
  const file = join(folder, AUTHORITY_FILE);
  const before = readMember(folder)!;
  const { joined = before.addresses } = before;
  // the first node's broker may be the only one again
  const authority = running[0]?.authority ?? before.authority ?? readIfThere(file) ?? "";
  const own = running.filter(({ key }) => key === before.key);
  const doors = [...own, ...running.filter((door) => !own.includes(door))];
  const others = offered.filter(({ key }) => key !== before.key);
  const surely = new Set(own.flatMap((door) => door.addresses));
  if (before.addresses.includes(current)) surely.add(current);
  for (const address of [...doors.flatMap((door) => door.addresses), ...joined]) surely.add(address);
  const possibly = new Set([...others.flatMap((door) => door.addresses), ...before.addresses]).difference(surely);
  const addresses = [...surely, ...[...possibly].slice(0, POSSIBLE_ADDRESSES)];
  // a node that was forgotten has a certificate, too: only those of now count
  const authorities = running.length > 0 ? doors.map((door) => door.authority) : [authority];
  writeFileAtomic(file, [...authorities, ...others.map((door) => door.authority)].join(""));
  writeMember(folder, { ...before, joined, authority, addresses });
  return addresses;
}

/**
 * Remembers the door that let this node in. Those that it knew before stay if they are of the same cluster.
 * @returns a function that takes it back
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
