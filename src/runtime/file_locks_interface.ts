/** Defines the interface for querying POSIX locks on a file. */

export interface ByteRange {
  readonly start: number;
  readonly length: number;
}

export interface FileLocks {
  /** True if `isLocked` never misses a lock. */
  readonly isExact?: boolean;
  /** Opens a file and returns its descriptor, or undefined if it cannot be opened. */
  open(path: string): number | undefined;
  close(descriptor: number): void;
  /** Reads from the start of the file and returns true if the buffer was filled. */
  read(descriptor: number, buffer: Uint8Array): boolean;
  /** Returns true if any byte of the range is locked. The scope "anybody" includes this process's own locks. */
  isLocked(descriptor: number, range: ByteRange, scope: "others" | "anybody"): boolean;
  /** Returns the ID of one other process that locks part of the range. It is 0 for all processes of other containers. */
  findHolder?(descriptor: number, range: ByteRange): number | undefined;
}
