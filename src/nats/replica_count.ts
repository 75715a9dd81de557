/** Derives the stream replica count of an automatic cluster from its registry entry. */
import * as v from "valibot";

/** The registry key that describes the automatic cluster. */
export const BROKERS_KEY_NAME = "brokers";
export const CLUSTER_SIZE = 3;

/**
 * Returns the replica count of an automatic cluster, or undefined if no such cluster is ready.
 * @param text the registry entry, as written by any version
 */
export function parseReplicaCount(text: string | undefined): number | undefined {
  const members = v.pipe(v.array(v.unknown()), v.minLength(CLUSTER_SIZE));
  const schema = v.object({
    cluster: v.object({ ready: v.literal(true), members }),
    size: v.optional(v.number(), CLUSTER_SIZE),
  });
  const parsed = v.safeParse(schema, text === undefined ? undefined : JSON.parse(text));
  if (!parsed.success) return undefined;
  return computeReplicaCount(parsed.output.cluster.members.length, parsed.output.size);
}

/** A cluster that is growing to five brokers keeps three replicas until all five have joined. */
export function computeReplicaCount(members: number, size: number): number {
  return members < size ? CLUSTER_SIZE : size;
}
