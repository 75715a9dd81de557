/** What a node keeps beside its database of how it joined by an invitation. */
import { existsSync, renameSync, rmSync } from "node:fs";
import { join } from "node:path";
import { readIfThere } from "./data_directory.ts";
import { writeFileAtomic } from "../runtime/atomic_file.ts";

export interface MemberFile {
  /** public key that the door knows this node by */
  readonly key: string;
  /** sha256 of the invitation's secret */
  readonly invitation: string;
  /** HOST:PORT of the door */
  readonly addresses: readonly string[];
  /** those of them that were in invitations; older versions did not tell them apart */
  readonly joined?: readonly string[];
  /** certificate of the door that let it in, in PEM */
  readonly authority?: string;
  /** for the command line, besides those that lead to the broker */
  readonly flags: readonly string[];
}

/** @param folder `<database>-marmot` */
export function readMember(folder: string): MemberFile | undefined {
  const text = readIfThere(pathOf(folder));
  return text === undefined ? undefined : JSON.parse(text);
}

/** @param member undefined for one that is none */
export function writeMember(folder: string, member: MemberFile | undefined): void {
  if (member === undefined) rmSync(pathOf(folder), { force: true });
  else writeFileAtomic(pathOf(folder), `${JSON.stringify(member)}\n`);
}

/** This node runs the broker itself from now on. */
export function retireMember(folder: string): void {
  if (existsSync(pathOf(folder))) renameSync(pathOf(folder), formerPath(folder));
}

/** @returns sha256 of the secret of the last invitation of a node that is a member no more */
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
