/** Names the copy that stands in for a database during a maintenance command. See docs/internals/maintenance.md. */
import { join } from "node:path";

/** Its directory comes and goes with it, so that opening it too late cannot create an empty one. */
export function originalPath(dbPath: string): string {
  return join(`${dbPath}-marmot`, "original", "database");
}
