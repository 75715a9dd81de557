/** Checks whether a node can start from the broker's newest cached snapshot and catch up from the streams. */
import type { Broker } from "../../core/broker_interface.ts";
import { readManifests } from "./manifest.ts";

export interface Wanted {
  /** The ID of the node's cluster. */
  readonly cluster: string | undefined;
  /** The minimum sequence that the snapshot must include on each shard, so that the node does not move backward. */
  readonly from: readonly number[];
  /** The required value of `Manifest.migrations`. If omitted, any schema is accepted. */
  readonly migrations?: string;
}

/** Returns the ID of the newest cached snapshot, or undefined if it is missing or does not meet the requirements. */
export async function newestFor(
  { newest, streams }: Pick<Broker, "newest" | "streams">,
  { cluster, from, migrations }: Wanted,
  signal: AbortSignal,
): Promise<string | undefined> {
  const last = newest && (await readManifests(newest, signal)).manifests.at(-1);
  if (last === undefined || last.cluster !== cluster || !last.settled) return undefined;
  if (migrations !== undefined && migrations !== last.migrations) return undefined;
  const { positions, whole = positions } = last;
  for (const [shard, stream] of streams.entries()) {
    const { firstSequence, lastSequence } = await stream.state();
    const at = positions[shard] ?? 0;
    if (at < (from[shard] ?? 0) || at + 1 < firstSequence || (whole[shard] ?? 0) > lastSequence) return undefined;
  }
  return last.id;
}
