/**
 * Remembers a `user_version` that a device has set without migrating anything, as some libraries do when they first open
 * a file. See docs/internals/roles.md#held-changes.
 */
import type { Database } from "../../core/database_interface.ts";
import {
  hasInternalTables,
  hasRestrictedId,
  NODE_TABLE,
  readMetadata,
  writeMetadata,
} from "../catalog/internal_tables.ts";
import { readUserVersion } from "./user_version.ts";

const KEY = "ignored user_version";

/** Returns the `user_version` as far as it records a migration. Only a cluster that does not use it can ignore one. */
export function readMigrationVersion(db: Database, clusterVersion = 0): number {
  const version = readUserVersion(db);
  const isIgnored = version !== 0 && clusterVersion === 0 && hasInternalTables(db) &&
    readMetadata(db, KEY) === String(version) && hasRestrictedId(db);
  return isIgnored ? 0 : version;
}

export function ignoreUserVersion(db: Database): void {
  writeMetadata(db, KEY, String(readUserVersion(db)));
}

export function forgetIgnoredVersion(db: Database): void {
  db.prepare(`DELETE FROM ${NODE_TABLE} WHERE name = ?`).run(KEY);
}
