/**
 * Rewrites the stream metadata of a stopped broker to one replica. A standalone server ignores replicated streams, and
 * a cluster without a quorum cannot change them through the API.
 */
import { createHash } from "node:crypto";
import { existsSync, readdirSync, readFileSync, renameSync } from "node:fs";
import { join } from "node:path";
import { released } from "../../nats/stream_pause.ts";
import { highwayHash } from "./highway_hash.ts";
import { writeFileAtomic } from "../../runtime/atomic_file.ts";

/**
 * Sets every stream's replica count to one. Idempotent.
 * @param store JetStream's storage directory
 * @returns the names of the streams whose metadata is corrupt, which nats-server will not load
 */
export function keepOnce(store: string): string[] {
  const folder = join(store, "$G", "streams");
  if (!existsSync(folder)) return [];
  return readdirSync(folder).filter((name) => !keepStreamOnce(join(folder, name), name));
}

function keepStreamOnce(folder: string, name: string): boolean {
  const [about, sum] = [join(folder, "meta.inf"), join(folder, "meta.sum")];
  if (!existsSync(about) || !existsSync(sum)) return false;
  const before = readFileSync(about);
  if (readFileSync(sum, "utf8").trim() !== sumOf(before, name)) return endsChange(about, sum, name);
  const config = JSON.parse(before.toString("utf8"));
  if (config.num_replicas === 1) return true;
  // Also resume the stream, which an interrupted shrink may have left paused.
  const after = Buffer.from(JSON.stringify({ ...config, ...released(config), num_replicas: 1 }));
  // Write the checksum before the rename, so that `finishInterruptedReset` can recover from a crash between them.
  writeFileAtomic(`${about}.once`, after);
  writeFileAtomic(sum, sumOf(after, name));
  renameSync(`${about}.once`, about);
  return true;
}

/** Completes a reset that crashed after writing the checksum. Returns false if that does not explain the mismatch. */
function endsChange(about: string, sum: string, name: string): boolean {
  const after = `${about}.once`;
  if (!existsSync(after) || readFileSync(sum, "utf8").trim() !== sumOf(readFileSync(after), name)) return false;
  renameSync(after, about);
  return true;
}

function sumOf(text: Uint8Array, name: string): string {
  const key = createHash("sha256").update(name).digest();
  return Buffer.from(highwayHash(text, key)).toString("hex");
}
