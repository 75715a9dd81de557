/** Tracks a resync in progress and copies replication metadata, such as cursors, from another node's snapshot. */
import type { Database } from "../../core/database_interface.ts";
import { readHalfApplied, readPositions } from "./cursors.ts";
import { readGaps } from "./capture_gaps.ts";
import {
  CONFLICTS,
  CURSORS,
  GAPS,
  IDS,
  NODE_TABLE,
  ORIGINS,
  PARKED,
  PARTS,
  QUESTIONS,
  WORDS,
} from "../catalog/internal_tables.ts";
import { readParked } from "./parked_changes.ts";
import { Restores } from "./restore_barriers.ts";

/** The internal tables whose content is derived from the stream messages up to the cursors. */
const OF_THE_STREAMS = [CURSORS, ORIGINS, PARTS, QUESTIONS, WORDS];
/**
 * A pseudo-shard that is marked as partially applied during a resync. The mark prevents the tables from being copied or
 * compared.
 */
const ALL_SHARDS = -1;
const HALF = `half ${ALL_SHARDS}`;

/** Returns true if a resync is incomplete, so the tables hold a mix of local rows and snapshot rows. */
export function isHealing(db: Database): boolean {
  return readHalfApplied(db).includes(ALL_SHARDS);
}

export function beginHealing(db: Database): void {
  db.prepare(`INSERT OR REPLACE INTO ${NODE_TABLE} VALUES (?, 1)`).run(HALF);
}

/** Returns the reason why a snapshot may not match the streams at its cursors, or undefined if it matches. */
export function whyUnsettled(copy: Database): string | undefined {
  const [parked] = readParked(copy);
  if (parked !== undefined) return `the source node has parked changes for table ${parked.table}: ${parked.reason}`;
  if (readGaps(copy).length > 0) return "the source node is repairing tables that were written without triggers";
  return readHalfApplied(copy).length > 0 ? "the source node is resyncing or has a partially applied batch" : undefined;
}

/** Completes a resync by adopting the snapshot's replication metadata. The rows must already have been copied. */
export function takeOver(db: Database, copy: Database): void {
  const before = readPositions(db);
  // Local pending changes predate any cluster restore that the resync skips over.
  new Restores(db).passAll(copy, (shard) => before.get(shard)?.sequence ?? 0);
  for (const table of OF_THE_STREAMS) {
    db.exec(`DELETE FROM ${table}`);
    insertAll(db, copy, table, "");
  }
  db.exec(`DELETE FROM ${PARKED}; DELETE FROM ${GAPS}`);
  db.exec(`DELETE FROM ${NODE_TABLE} WHERE name GLOB 'half *' OR name GLOB 'ahead *'`);
  insertAll(db, copy, NODE_TABLE, "WHERE name GLOB 'ahead *'");
  insertAll(db, copy, CONFLICTS, "");
  for (const [name, highest] of copy.prepare(`SELECT name, highest FROM ${IDS}`).all()) {
    db.prepare(
      `INSERT INTO ${IDS} VALUES (?, ?) ON CONFLICT (name) DO UPDATE SET highest = max(highest, excluded.highest)`,
    ).run(name!, highest!);
  }
}

/** Copies the rows of an internal table from the snapshot. Existing rows are kept. */
function insertAll(db: Database, copy: Database, table: string, where: string): void {
  const columns = db.prepare(`SELECT name FROM pragma_table_info(${table.replaceAll('"', "'")})`).all().flat().join(
    ", ",
  );
  const marks = columns.replace(/\w+/g, "?");
  const insert = db.prepare(`INSERT OR IGNORE INTO ${table}(${columns}) VALUES (${marks})`);
  for (const row of copy.prepare(`SELECT ${columns} FROM ${table} ${where}`).all()) insert.run(...row);
}
