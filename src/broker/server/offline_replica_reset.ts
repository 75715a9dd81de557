/**
 * How often the streams in a store are kept, changed while no server runs: one that runs alone passes over those that a cluster
 * kept several times, and nobody can ask a cluster that has lost its majority.
 */
import { createHash } from "node:crypto";
import { existsSync, readdirSync, readFileSync, renameSync } from "node:fs";
import { join } from "node:path";
import { released } from "../../nats/stream_pause.ts";
import { highwayHash } from "./highway_hash.ts";
import { writeFileAtomic } from "../../runtime/atomic_file.ts";

/**
 * Makes each stream one that is kept once. A second time does no harm.
 * @param store JetStream's folder
 * @returns names of the streams that nats-server would not take any more: what it wrote about them is damaged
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
  // a move to one broker may have been interrupted
  const after = Buffer.from(JSON.stringify({ ...config, ...released(config), num_replicas: 1 }));
  // the sum first: whoever finds it beside the former text goes on from there
  writeFileAtomic(`${about}.once`, after);
  writeFileAtomic(sum, sumOf(after, name));
  renameSync(`${about}.once`, about);
  return true;
}

/** After a power cut between its two files. @returns whether it was that */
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
