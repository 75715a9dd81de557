/** Stores in redundancy.json whether the cluster can lose a machine, so that commands need no broker to tell. */
import { join } from "node:path";
import { writeFileAtomic } from "../runtime/atomic_file.ts";
import { rmSync } from "../runtime/file_entries.ts";
import { readIfExists, readReportFile } from "../runtime/files.ts";

export interface Redundancy {
  /** True if replication continues after the loss of any one machine. */
  readonly canLoseMachine: boolean;
  readonly description: string;
}

/** Returns undefined if the node does not know. */
export function readRedundancy(folder: string): Redundancy | undefined {
  return readReportFile<Redundancy>(join(folder, "redundancy.json"));
}

export function writeRedundancy(folder: string, redundancy: Redundancy | undefined): void {
  const [path, text] = [join(folder, "redundancy.json"), JSON.stringify(redundancy)];
  if (redundancy === undefined) rmSync(path, { force: true });
  else if (text !== readIfExists(path)) writeFileAtomic(path, text, { sync: false });
}
