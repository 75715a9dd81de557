/** How the locks of a file are asked about, whatever answers. */

/** A range of bytes. */
export interface Range {
  readonly start: number;
  readonly length: number;
}

export interface FileLocks {
  /** @returns a descriptor, undefined when the file can't be opened */
  open(path: string): number | undefined;
  close(descriptor: number): void;
  /** Reads from the beginning of the file. @returns whether it filled the buffer */
  read(descriptor: number, buffer: Uint8Array): boolean;
  /** @param who with "anybody", this process's own locks count, too */
  isLocked(descriptor: number, range: Range, who: "others" | "anybody"): boolean;
}
