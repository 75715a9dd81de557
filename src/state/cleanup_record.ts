/** Tells a node's next start that `marmot cleanup` has removed its internal tables, and what its rows were then. */
import { existsSync } from "node:fs";
import { join } from "node:path";
import { writeFileAtomic } from "../runtime/atomic_file.ts";
import { rmSync } from "../runtime/file_entries.ts";
import { readIfExists } from "../runtime/files.ts";

const recordPath = (folder: string): string => join(folder, "cleaned");

export function wasCleaned(folder: string): boolean {
  return existsSync(recordPath(folder));
}

/** Returns the digest of the rows that the backup of the internal tables describes, if it is known. */
export function readCleanedDigest(folder: string): string | undefined {
  return readIfExists(recordPath(folder)) || undefined;
}

export function recordCleanup(folder: string, digest: string = ""): void {
  writeFileAtomic(recordPath(folder), digest);
}

export function forgetCleanup(folder: string): void {
  rmSync(recordPath(folder), { force: true });
}
