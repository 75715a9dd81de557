/** Locates a node's database while a maintenance command has its path. See docs/internals/maintenance.md. */
import { existsSync } from "node:fs";
import { join } from "node:path";

export function originalPath(dbPath: string): string {
  return join(`${dbPath}-marmot`, "original", "database");
}

/** Returns the path at which the replicated file can be opened now. */
export function locateOriginal(dbPath: string): string {
  const original = originalPath(dbPath);
  return existsSync(original) ? original : dbPath;
}
