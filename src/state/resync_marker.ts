/**
 * Tells the proxy that a resync is rewriting the tables, which then show partial transactions. The marker is a file, so
 * that it also holds while the node is busy or restarting.
 */
import { statSync } from "node:fs";
import { join } from "node:path";
import { writeFileAtomic } from "../runtime/atomic_file.ts";

/** The file is empty or absent between resyncs. It is only ever replaced, which is what the proxy watches for. */
export function resyncMarkerPath(folder: string): string {
  return join(folder, "resync");
}

/** Returns undefined during a resync, and otherwise a value that every resync changes. */
export function readResyncStamp(folder: string): number | undefined {
  const stats = statSync(resyncMarkerPath(folder), { throwIfNoEntry: false });
  return stats === undefined ? 0 : stats.size === 0 ? stats.mtimeMs : undefined;
}

export function setResyncing(folder: string, isResyncing: boolean): void {
  const wasResyncing = readResyncStamp(folder) === undefined;
  if (isResyncing !== wasResyncing) writeFileAtomic(resyncMarkerPath(folder), isResyncing ? "in progress\n" : "");
}
