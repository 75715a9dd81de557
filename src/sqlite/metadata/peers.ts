/** Records in the database whether its cluster has other nodes, for a start that finds no data directory. */
import type { Database } from "../../core/database_interface.ts";
import { readMetadata, writeMetadata } from "../catalog/internal_tables.ts";
import { readOrigins } from "./cursors.ts";

const METADATA_KEY = "has peers";

/** Without a record, the origins of the applied messages reveal every node except read-only ones. */
export function hasPeers(db: Database): boolean {
  const [recorded, id] = [readMetadata(db, METADATA_KEY), readMetadata(db, "id")];
  return recorded === undefined ? readOrigins(db).some((origin) => origin !== id) : recorded === "true";
}

export function recordPeers(db: Database, exist: boolean): void {
  writeMetadata(db, METADATA_KEY, String(exist));
}

/** Like `hasPeers`, for a restored database. It has no ID, and nodes may have joined since its snapshot. */
export function hadPeers(db: Database): boolean {
  return readMetadata(db, METADATA_KEY) === "true" || readOrigins(db).length > 1;
}
