/** How a node shows that a public key is its own: by a signature that is of use at one door only. */
import { Buffer } from "node:buffer";
import { createHash } from "node:crypto";
import { nkeys } from "@nats-io/transport-node";

function statement(authority: string): Uint8Array {
  return Buffer.from(`marmot node at the door ${createHash("sha256").update(authority).digest("hex")}`);
}

/** @param seed nkey seed of the node. @param authority certificate that the door is known by */
export function prove(seed: string, authority: string): string {
  return Buffer.from(nkeys.fromSeed(Buffer.from(seed)).sign(statement(authority))).toString("base64url");
}

/** @param key public nkey */
export function isProven(key: string, authority: string, proof: string): boolean {
  try {
    return nkeys.fromPublic(key).verify(statement(authority), Buffer.from(proof, "base64url"));
  } catch {
    return false;
  }
}
