/** Defines the text of a replication position, a short token for a node's progress in the cluster's streams. */

export interface Position {
  readonly cluster: string;
  /** The last applied stream sequence of each shard. */
  readonly sequences: readonly number[];
}

/** Formats a position so that it needs no escaping in a URL or cookie and cannot be mistaken for a file name. */
export function formatPosition({ cluster, sequences }: Position): string {
  return [cluster, ...sequences].join("-");
}

/** The position of a site has one part for each database, starting with the main one. */
export function joinPositions(parts: readonly string[]): string {
  return parts.join("_");
}

export function splitPosition(text: string): string[] {
  return text.split("_");
}

/** Parses a position. Returns the main database's part of a site's position, and undefined for any other text. */
export function matchPosition(text: string): Position | undefined {
  return matchParts(text)[0];
}

/** Returns true if `reached` is at or past `wanted` in every database that `wanted` names. */
export function includesPosition(reached: string | undefined, wanted: string | undefined): boolean {
  if (wanted === undefined || wanted === reached) return true;
  const known = new Map(matchParts(reached).map(({ cluster, sequences }) => [cluster, sequences[0]!]));
  return matchParts(wanted).every(({ cluster, sequences }) => sequences[0]! <= (known.get(cluster) ?? 0));
}

function matchParts(text = ""): Position[] {
  const parts = splitPosition(text).map(matchPart);
  return parts.every((part) => part !== undefined) ? parts : [];
}

function matchPart(text: string): Position | undefined {
  const [, cluster, sequences] = /^([0-9a-f]{8})((?:-\d{1,15})+)$/.exec(text) ?? [];
  return cluster === undefined ? undefined : { cluster, sequences: sequences!.slice(1).split("-").map(Number) };
}

/** Returns the sequence in a position of this cluster, which has one shard, or undefined for any other text. */
export function findSequence(text: string | undefined, cluster: string | undefined): number | undefined {
  const position = matchParts(text).find((part) => part.cluster === cluster);
  return position?.sequences.length === 1 ? position.sequences[0] : undefined;
}
