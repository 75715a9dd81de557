/** Lets any check, in any process, tell a database's node that SQLite has reported a damaged page. */
import { join } from "node:path";
import { errorCode } from "../core/errors.ts";
import { writeFileAtomic } from "../runtime/atomic_file.ts";
import { resolveDatabasePaths } from "./database_paths.ts";

/** A node answers a verification with this text, and the verifying node recognizes it. */
export const DAMAGE_REASON = "its database file is damaged. Stop Marmot and the application on that node, move the " +
  "file and its -wal file aside, and start Marmot to fetch a copy. Without another node, run " +
  "`marmot restore DATABASE --to FILE`";

export function damageMarkerPath(dbPath: string): string {
  return join(resolveDatabasePaths(dbPath).folder, "damaged");
}

export function markDamaged(dbPath: string): void {
  try {
    writeFileAtomic(damageMarkerPath(dbPath), "");
  } catch (error) {
    // A temporary copy has no data directory, and a failing disk may refuse the marker. The caller reports the damage.
    if (errorCode(error) === undefined) throw error;
  }
}
