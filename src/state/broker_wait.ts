/** Records why a new node is not ready yet. It is a file, so that the wait outlasts a restart and the probe can read it. */
import { join } from "node:path";
import { writeFileAtomic } from "../runtime/atomic_file.ts";
import { rmSync } from "../runtime/file_entries.ts";
import { readIfExists } from "../runtime/files.ts";

/** Returns the reason, or undefined if the node does not wait for the brokers. */
export function readBrokerWait(folder: string): string | undefined {
  return readIfExists(join(folder, "broker-wait"));
}

export function writeBrokerWait(folder: string, reason: string | undefined): void {
  const path = join(folder, "broker-wait");
  if (reason === undefined) rmSync(path, { force: true });
  else if (reason !== readIfExists(path)) writeFileAtomic(path, reason);
}
