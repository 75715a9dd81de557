/** What a node takes from the copy of another one besides its rows: where the streams stand there, and what belongs to that. */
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

/** All that the accepted messages up to the cursors say, besides the rows */
const OF_THE_STREAMS = [CURSORS, ORIGINS, PARTS, QUESTIONS, WORDS];
/** Stands among the shards of which a batch is in the tables by half: nobody copies such tables, or compares them */
const ALL_SHARDS = -1;
const HALF = `half ${ALL_SHARDS}`;

/** Whether the tables have a part of the rows of another node, and the rest their own. */
export function isHealing(db: Database): boolean {
  return readHalfApplied(db).includes(ALL_SHARDS);
}

export function beginHealing(db: Database): void {
  db.prepare(`INSERT OR REPLACE INTO ${NODE_TABLE} VALUES (?, 1)`).run(HALF);
}

/** @returns why a copy is not the state of the streams at its cursors */
export function whyUnsettled(copy: Database): string | undefined {
  const [parked] = readParked(copy);
  if (parked !== undefined) return `the other node lacks changes of ${parked.table}: ${parked.reason}`;
  if (readGaps(copy).length > 0) return "the other node compares tables that were written to without triggers";
  return readHalfApplied(copy).length > 0 ? "the other node is getting its state from elsewhere" : undefined;
}

/** The last step of healing: its rows are in the tables already. */
export function takeOver(db: Database, copy: Database): void {
  const before = readPositions(db);
  // what is still pending here was written before them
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

/** Rows that are there stay as they are. */
function insertAll(db: Database, copy: Database, table: string, where: string): void {
  const columns = db.prepare(`SELECT name FROM pragma_table_info(${table.replaceAll('"', "'")})`).all().flat().join(
    ", ",
  );
  const marks = columns.replace(/\w+/g, "?");
  const insert = db.prepare(`INSERT OR IGNORE INTO ${table}(${columns}) VALUES (${marks})`);
  for (const row of copy.prepare(`SELECT ${columns} FROM ${table} ${where}`).all()) insert.run(...row);
}
