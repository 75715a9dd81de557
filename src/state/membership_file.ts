/** Reads and writes member.json, which records how a node joined its cluster with an invitation. */
import { existsSync, renameSync, rmSync } from "node:fs";
import { join } from "node:path";
import { readIfThere } from "./data_directory.ts";
import { writeFileAtomic } from "../runtime/atomic_file.ts";

export interface MemberFile {
  /** The public key that identifies this node to the gateway. */
  readonly key: string;
  /** The SHA-256 hash of the invitation's secret. */
  readonly invitation: string;
  /** The gateway addresses, as HOST:PORT. */
  readonly addresses: readonly string[];
  /** The subset of `addresses` that came from invitations. Absent in files written by older versions. */
  readonly joined?: readonly string[];
  /** The PEM certificate of the gateway that admitted this node. */
  readonly authority?: string;
  /** Command-line flags for the node, other than those for connecting to the broker. */
  readonly flags: readonly string[];
}

/** Reads member.json from the data directory. Returns undefined if the file does not exist. */
export function readMember(folder: string): MemberFile | undefined {
  const text = readIfThere(pathOf(folder));
  return text === undefined ? undefined : JSON.parse(text);
}

/** Writes member.json, or deletes it if `member` is undefined. */
export function writeMember(folder: string, member: MemberFile | undefined): void {
  if (member === undefined) rmSync(pathOf(folder), { force: true });
  else writeFileAtomic(pathOf(folder), `${JSON.stringify(member)}\n`);
}

/** Renames member.json to former-member.json when the node starts running the broker itself. */
export function retireMember(folder: string): void {
  if (existsSync(pathOf(folder))) renameSync(pathOf(folder), formerPath(folder));
}

/** Returns the SHA-256 hash of the secret of a former member's last invitation. */
export function formerInvitation(folder: string): string | undefined {
  const text = readIfThere(formerPath(folder));
  return text === undefined ? undefined : JSON.parse(text).invitation;
}

function formerPath(folder: string): string {
  return join(folder, "former-member.json");
}

function pathOf(folder: string): string {
  return join(folder, "member.json");
}
