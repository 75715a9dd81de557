/** Derives the stream replica count of an automatic cluster from its registry entry. */
import * as v from "valibot";

/** in the registry */
export const BROKERS = "brokers";
export const CLUSTER_SIZE = 3;

/**
 * @param text the fact, of any version
 * @returns how often a cluster that has made itself out of one broker stores everything; undefined for any other
 */
export function copiesIn(text: string | undefined): number | undefined {
  const members = v.pipe(v.array(v.unknown()), v.minLength(CLUSTER_SIZE));
  const schema = v.object({
    cluster: v.object({ ready: v.literal(true), members }),
    size: v.optional(v.number(), CLUSTER_SIZE),
  });
  const known = v.safeParse(schema, text === undefined ? undefined : JSON.parse(text));
  if (!known.success) return undefined;
  return copiesOf(known.output.cluster.members.length, known.output.size);
}

/** As long as there are four of five brokers, three copies must do. */
export function copiesOf(members: number, size: number): number {
  return members < size ? CLUSTER_SIZE : size;
}
