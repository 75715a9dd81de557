/** The newest snapshot in the cluster's broker: whether a node can begin with it, and read the rest from the streams. */
import type { Broker } from "../../core/broker_interface.ts";
import { readManifests } from "./manifest.ts";

export interface Wanted {
  /** of the cluster that the node belongs to */
  readonly cluster: string | undefined;
  /** by shard, sequences that it must have: a node does not go back */
  readonly from: readonly number[];
  /** see Manifest; left out where nobody knows */
  readonly migrations?: string;
}

/** @returns its id; undefined when it does not do */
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
