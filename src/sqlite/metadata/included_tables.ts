/**
 * Remembers the tables that began to replicate after they were excluded, or under a name that had parked changes. Their
 * rows may differ between nodes, and only the operator knows which are current.
 */
import type { Database } from "../../core/database_interface.ts";
import { readMetadata, writeMetadata } from "../catalog/internal_tables.ts";
import { fold } from "../driver/quote.ts";
import { readCaptureGeneration } from "./backup_metadata.ts";
import type { SchemaHistory } from "./schema_history.ts";

/** The value is JSON, and maps each table's case-folded name at the time to its capture generation. */
const METADATA_KEY = "included tables";

export interface Inclusion {
  /** The table's current name. */
  readonly table: string;
  /** Changes if the table is excluded and included again. */
  readonly id: string;
}

export function recordInclusion(db: Database, table: string): void {
  const generations = { ...readGenerations(db), [fold(table)]: readCaptureGeneration(db, table) };
  writeMetadata(db, METADATA_KEY, JSON.stringify(generations));
}

/** Returns the inclusions of the tables that are still captured. */
export function readInclusions(db: Database, names: SchemaHistory): Inclusion[] {
  return Object.entries(readGenerations(db)).flatMap(([name, generation]) => {
    const known = names.resolveTable(name);
    return known?.state === "captured" ? { table: known.name, id: `${generation} ${name}` } : [];
  });
}

function readGenerations(db: Database): Record<string, number> {
  return JSON.parse(readMetadata(db, METADATA_KEY) ?? "{}");
}
