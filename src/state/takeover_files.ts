/** Records a takeover of a cluster's only broker, on the node that took over and on the node that it replaced. */
import { createHash } from "node:crypto";
import { join } from "node:path";
import { writeFileAtomic } from "../runtime/atomic_file.ts";
import { readIfExists } from "../runtime/files.ts";
import { readFormerMember, readMemberFile } from "./membership_file.ts";

/** The file that names the node which has taken over from this one. */
export const SUCCESSOR_FILE = "successor";

/** Identifies a standalone broker by the CA certificate of its gateway, which both it and its members know. */
export function computeBrokerId(authority: string): string {
  return createHash("sha256").update(authority).digest("hex");
}

/** Returns the ID of the broker that this node has replaced, unless it has since joined another node. */
export function readReplacedBroker(folder: string): string | undefined {
  return readMemberFile(folder) === undefined ? readFormerMember(folder)?.replacedBroker : undefined;
}

export function readSuccessor(folder: string): string | undefined {
  return readIfExists(join(folder, SUCCESSOR_FILE))?.trim();
}

/** The record keeps the node stopped even if it cannot reach its successor at a later start. */
export function recordSuccessor(folder: string, name: string): void {
  writeFileAtomic(join(folder, SUCCESSOR_FILE), `${name}\n`);
}
