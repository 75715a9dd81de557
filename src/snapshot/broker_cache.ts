/** Checks whether a node can start from the broker's newest cached snapshot and catch up from the streams. */
import type { Broker } from "../core/broker_interface.ts";
import { readManifests } from "./manifest.ts";

/** The broker retains the new snapshot and the previous one, which another node may still be downloading. */
export const RETAINED_SNAPSHOTS = 2;

export interface SnapshotRequirements {
  /** The ID of the node's cluster. */
  readonly cluster: string | undefined;
  /** The minimum sequence that the snapshot must include on each shard, so that the node does not move backward. */
  readonly from: readonly number[];
  /** The required value of `Manifest.migrations`. If omitted, any schema is accepted. */
  readonly migrations?: string;
}

/** Returns the ID of the newest cached snapshot, or undefined if it is missing or does not meet the requirements. */
export async function findCachedSnapshot(
  { newest: cache, streams }: Pick<Broker, "newest" | "streams">,
  { cluster, from, migrations }: SnapshotRequirements,
  signal: AbortSignal,
): Promise<string | undefined> {
  const manifest = cache && (await readManifests(cache, signal)).manifests.at(-1);
  if (manifest === undefined || manifest.cluster !== cluster || !manifest.settled) return undefined;
  if (migrations !== undefined && migrations !== manifest.migrations) return undefined;
  const { positions, whole = positions } = manifest;
  for (const [shard, stream] of streams.entries()) {
    const { firstSequence, lastSequence } = await stream.state();
    const position = positions[shard] ?? 0;
    if (position < (from[shard] ?? 0) || position + 1 < firstSequence || (whole[shard] ?? 0) > lastSequence) {
      return undefined;
    }
  }
  return manifest.id;
}
