/** Tells `marmot status`, which does not ask the broker, that the cluster has no other node. */
import { existsSync } from "node:fs";
import { join } from "node:path";
import { writeFileAtomic } from "../runtime/atomic_file.ts";
import { rmSync } from "../runtime/file_entries.ts";

export function isAlone(folder: string): boolean {
  return existsSync(join(folder, "alone"));
}

export function setAlone(folder: string, alone: boolean): void {
  if (!alone) rmSync(join(folder, "alone"), { force: true });
  else if (!isAlone(folder)) writeFileAtomic(join(folder, "alone"), "", { sync: false });
}
