/** What snapshots ask of the place they are kept at: a folder, a bucket of S3, or one of another machine. */

/** Holds small objects under names made of letters, digits, dots and dashes, with slashes between them. */
export interface Store {
  /** where it is, without secrets */
  readonly description: string;
  /** Resolves once the object is there as a whole; until then the one of that name from before is. */
  put(name: string, data: Uint8Array, signal: AbortSignal): Promise<void>;
  /** @returns undefined when there is none of that name */
  get(name: string, signal: AbortSignal): Promise<Uint8Array | undefined>;
  /** Is there one of that name? It is not read. */
  has(name: string, signal: AbortSignal): Promise<boolean>;
  /** @returns the names right below a folder, sorted, without the folder's own; none when there is no such folder */
  list(folder: string, signal: AbortSignal): Promise<string[]>;
  /** Does nothing when there is none of that name. */
  remove(name: string, signal: AbortSignal): Promise<void>;
}
