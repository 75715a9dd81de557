/**
 * Rewrites the stream metadata of a stopped broker to one replica. A standalone server ignores replicated streams, and
 * a cluster without a quorum cannot change them through the API.
 */
import { createHash } from "node:crypto";
import { existsSync, readdirSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { buildResumeUpdate } from "../../nats/stream_pause.ts";
import { highwayHash } from "./highway_hash.ts";
import { renameDurably, writeFileAtomic } from "../../runtime/atomic_file.ts";

/**
 * Sets every stream's replica count to one. Idempotent.
 * @param store JetStream's storage directory
 * @returns the names of the streams whose metadata is corrupt, which nats-server will not load
 */
export function resetReplicaCounts(store: string): string[] {
  const folder = join(store, "$G", "streams");
  if (!existsSync(folder)) return [];
  return readdirSync(folder).filter((name) => !resetStreamReplicaCount(join(folder, name), name));
}

function resetStreamReplicaCount(folder: string, name: string): boolean {
  const [metadataPath, checksumPath] = [join(folder, "meta.inf"), join(folder, "meta.sum")];
  if (!existsSync(metadataPath) || !existsSync(checksumPath)) return false;
  const before = readFileSync(metadataPath);
  if (readFileSync(checksumPath, "utf8").trim() !== computeChecksum(before, name)) {
    return finishInterruptedReset(metadataPath, checksumPath, name);
  }
  const config = JSON.parse(before.toString("utf8"));
  if (config.num_replicas === 1) return true;
  // Also resume the stream, which an interrupted shrink may have left paused.
  const after = Buffer.from(JSON.stringify({ ...config, ...buildResumeUpdate(config), num_replicas: 1 }));
  // Write the checksum before the rename, so that `finishInterruptedReset` can recover from a crash between them.
  writeFileAtomic(`${metadataPath}.once`, after);
  writeFileAtomic(checksumPath, computeChecksum(after, name));
  renameDurably(`${metadataPath}.once`, metadataPath);
  return true;
}

/** Completes a reset that crashed after writing the checksum. Returns false if that does not explain the mismatch. */
function finishInterruptedReset(metadataPath: string, checksumPath: string, name: string): boolean {
  const tempPath = `${metadataPath}.once`;
  if (
    !existsSync(tempPath) || readFileSync(checksumPath, "utf8").trim() !== computeChecksum(readFileSync(tempPath), name)
  ) return false;
  renameDurably(tempPath, metadataPath);
  return true;
}

function computeChecksum(text: Uint8Array, name: string): string {
  const key = createHash("sha256").update(name).digest();
  return Buffer.from(highwayHash(text, key)).toString("hex");
}
