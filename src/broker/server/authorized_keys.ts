/** Reads the keys that the embedded broker accepts from the gateway's directory. */
import { readdirSync } from "node:fs";
import { join } from "node:path";
import { errorCode, unlessFailing } from "../../core/errors.ts";

export const PUBLIC_KEY_PATTERN = /^U[A-Z2-7]{55}$/;
export const RECORD_SUFFIX = ".json";

/** Returns the gateway's directory inside the node's data directory, `<database>-marmot`. */
export function gatewayDirectory(nodeFolder: string): string {
  return join(nodeFolder, "door");
}

/** Returns the public nkeys of the nodes that joined through this node's gateway. */
export function readMemberKeys(nodeFolder: string): string[] {
  return excludeRevokedKeys(
    nodeFolder,
    listRecords(nodeFolder, "members").filter((key) => PUBLIC_KEY_PATTERN.test(key)),
  );
}

export function excludeRevokedKeys(nodeFolder: string, keys: readonly string[]): string[] {
  const revoked = new Set(listRecords(nodeFolder, "revoked"));
  return keys.filter((key) => !revoked.has(key));
}

/** Returns the sorted names, without suffix, of the records in a subdirectory of the gateway's directory. */
export function listRecords(nodeFolder: string, subdirectory: string): string[] {
  const folder = join(gatewayDirectory(nodeFolder), subdirectory);
  const names = unlessFailing(() => readdirSync(folder), (error) => errorCode(error) === "ENOENT") ?? [];
  const records = names.filter((name) => name.endsWith(RECORD_SUFFIX)).sort();
  return records.map((name) => name.slice(0, -RECORD_SUFFIX.length));
}
