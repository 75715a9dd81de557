/**
 * Remembers which entries may hold a migration's initial values, for tables that had parked changes at the time. The
 * record exists from the installation until those entries have been compared with the parked changes.
 */
import type { Database } from "../../core/database_interface.ts";
import { NODE_TABLE, PARKED_TABLE, readMetadata, writeMetadata } from "../catalog/internal_tables.ts";
import { fold } from "../driver/quote.ts";

/** The value is a JSON list of pairs: a case-folded table name and its `InitialEntries`. */
const METADATA_KEY = "initial entries";

export interface InitialEntries {
  /** The newest entry that was seen before the migration. Earlier entries can hold initial values only in `columns`. */
  readonly after: number;
  /** The newest entry at the end of the installation. */
  readonly through: number;
  /** Entries up to this one are the seed rows of a new table. It is 0 for an existing table. */
  readonly seedsThrough: number;
  /** The case-folded names of the added columns. */
  readonly columns: readonly string[];
  /** True until a job has moved the rows whose IDs parked inserts have too. */
  readonly mayCollide?: boolean | undefined;
}

/** Adds to the table's record, unless the table has no parked changes. */
export function recordInitialEntries(db: Database, table: string, entries: InitialEntries): void {
  if (db.prepare(`SELECT 1 FROM ${PARKED_TABLE} WHERE table_name = ? LIMIT 1`).get(fold(table)) === undefined) return;
  const all = readInitialEntries(db);
  const earlier = all.get(fold(table));
  all.set(fold(table), {
    after: earlier?.after ?? entries.after,
    through: entries.through,
    seedsThrough: entries.seedsThrough || (earlier?.seedsThrough ?? 0),
    columns: [...earlier?.columns ?? [], ...entries.columns],
    mayCollide: entries.mayCollide || earlier?.mayCollide,
  });
  writeMetadata(db, METADATA_KEY, JSON.stringify([...all]));
}

export function readInitialEntries(db: Database): Map<string, InitialEntries> {
  return new Map(JSON.parse(readMetadata(db, METADATA_KEY) ?? "[]"));
}

/** Returns the tables that have `mayCollide`, and clears it. */
export function takeCollidingTables(db: Database): string[] {
  const all = [...readInitialEntries(db)];
  writeMetadata(db, METADATA_KEY, JSON.stringify(all.map(([name, one]) => [name, { ...one, mayCollide: false }])));
  return all.filter(([, { mayCollide }]) => mayCollide).map(([name]) => name);
}

export function clearInitialEntries(db: Database): void {
  db.prepare(`DELETE FROM ${NODE_TABLE} WHERE name = ?`).run(METADATA_KEY);
}
