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

/** Parses the output of `formatPosition`. Returns undefined for any other text. */
export function matchPosition(text: string): Position | undefined {
  const [, cluster, sequences] = /^([0-9a-f]{8})((?:-\d{1,15})+)$/.exec(text) ?? [];
  return cluster === undefined ? undefined : { cluster, sequences: sequences!.slice(1).split("-").map(Number) };
}

/** Returns the sequence in a position of this cluster, which has one shard, or undefined for any other text. */
export function findSequence(text: string | undefined, cluster: string | undefined): number | undefined {
  const position = text === undefined ? undefined : matchPosition(text);
  return position?.sequences.length === 1 && position.cluster === cluster ? position.sequences[0] : undefined;
}
