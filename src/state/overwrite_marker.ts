/** Records that a device's file was overwritten in place, until a resync has corrected its rows. */
import { existsSync } from "node:fs";
import { join } from "node:path";
import { writeFileAtomic } from "../runtime/atomic_file.ts";
import { rmSync } from "../runtime/file_entries.ts";

function markerPath(folder: string): string {
  return join(folder, "overwritten");
}

export function isMarkedOverwritten(folder: string): boolean {
  return existsSync(markerPath(folder));
}

export function markOverwritten(folder: string): void {
  writeFileAtomic(markerPath(folder), "");
}

export function unmarkOverwritten(folder: string): void {
  rmSync(markerPath(folder), { force: true });
}
