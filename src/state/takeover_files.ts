/** Records a takeover of a cluster's brokers, on the node that took over and on the node that it replaced. */
import { randomUUID } from "node:crypto";
import { join } from "node:path";
import { sha256Hex } from "../core/sha256.ts";
import { writeFileAtomic } from "../runtime/atomic_file.ts";
import { readIfExists } from "../runtime/files.ts";
import { readFormerMember, readMemberFile } from "./membership_file.ts";

/** The file that names the node which has taken over from this one. */
export const SUCCESSOR_FILE = "successor";
/** The file that identifies this node's last takeover from a broker cluster. */
export const REPLACED_CLUSTER_FILE = "replaced-cluster";

/** Identifies a standalone broker by the CA certificate of its gateway, which both it and its members know. */
export function computeBrokerId(authority: string): string {
  return sha256Hex(authority);
}

/** Returns the ID of the broker that this node has replaced, unless it has since joined another node. */
export function readReplacedBroker(folder: string): string | undefined {
  return readMemberFile(folder) === undefined ? readFormerMember(folder)?.replacedBroker : undefined;
}

/** Lets this node continue the backup although its broker has missed the cluster's last writes to the store. */
export function recordReplacedCluster(folder: string): void {
  writeFileAtomic(join(folder, REPLACED_CLUSTER_FILE), `${randomUUID()}\n`);
}

/** Returns the ID of the broker cluster or standalone broker that this node has replaced last. */
export function readLastTakeover(folder: string): string | undefined {
  return readIfExists(join(folder, REPLACED_CLUSTER_FILE))?.trim() ?? readReplacedBroker(folder);
}

export function readSuccessor(folder: string): string | undefined {
  return readIfExists(join(folder, SUCCESSOR_FILE))?.trim();
}

/** The record keeps the node stopped even if it cannot reach its successor at a later start. */
export function recordSuccessor(folder: string, name: string): void {
  writeFileAtomic(join(folder, SUCCESSOR_FILE), `${name}\n`);
}
