/**
 * Stores capture gaps until they are repaired. A capture gap is a period in which a table could be written without
 * triggers, because it was rebuilt, was replaced by an import or lost its triggers. It is repaired by comparing the
 * table with another node's copy.
 */
import type { Database } from "../../core/database_interface.ts";
import { GAPS_TABLE, LAST_WRITES_TABLE, NODE_TABLE, REPAIR_REQUESTS_TABLE } from "../catalog/internal_tables.ts";
import { type Rename, renameAll } from "../catalog/renames.ts";
import { fold, id } from "../driver/quote.ts";

/** Marks the rows of gap_rows.ts in the table of last writes. No repair request has this shard. */
export const SETTLED_ROWS_SHARD = -1;

/**
 * Followed by a table's name, the metadata key for its largest ID before any gap. The value also names the node, so
 * that a clone does not restore the rows of its source's gap a second time.
 */
export const LAST_ID_KEY_PREFIX = "last id ";

export interface CaptureGap {
  /** The case-folded table name. */
  readonly table: string;
  readonly shard: number;
  /** If this gap extends an unrepaired one, the ID starts with the first gap's ID and a dot. */
  readonly id: string;
  /** Change log entries up to this `seq` were written before the gap ended. */
  readonly logged: number;
  /**
   * True if the table was empty when the gap ended. It was then probably recreated, and the other nodes should not lose
   * their rows until the application fills it.
   */
  readonly isEmptied: boolean;
}

export function hasRows(db: Database, table: string): boolean {
  return db.prepare(`SELECT 1 FROM main.${id(table)} LIMIT 1`).get() !== undefined;
}

/** Records on every shard that a table's capture gap has ended. An unrepaired earlier gap is merged into it. */
export function recordGap(db: Database, gap: Omit<CaptureGap, "shard" | "isEmptied">, shards: number): void {
  const isEmptied = !hasRows(db, gap.table);
  deleteSettledRows(db);
  db.prepare(`UPDATE ${LAST_WRITES_TABLE} SET uniques = '[]' WHERE shard = ${SETTLED_ROWS_SHARD} AND table_name = ?`)
    .run(fold(gap.table));
  const find = db.prepare(`SELECT id FROM ${GAPS_TABLE} WHERE table_name = ? AND shard = ?`);
  const insert = db.prepare(`INSERT OR REPLACE INTO ${GAPS_TABLE} VALUES (?, ?, ?, ?, ?)`);
  for (let shard = 0; shard < shards; shard++) {
    const [previousId] = find.get(fold(gap.table), BigInt(shard)) ?? [];
    const mergedId = previousId === undefined ? gap.id : `${getRootGapId(String(previousId))}.${gap.id}`;
    insert.run(fold(gap.table), BigInt(shard), mergedId, BigInt(gap.logged), BigInt(isEmptied));
  }
}

/**
 * Returns the ID of the first of a series of merged gaps. A node shares it with any copy of its database that was made
 * before the gap was repaired.
 */
export function getRootGapId(gap: string): string {
  return gap.split(".", 1)[0]!;
}

/** Deletes a repaired gap. */
export function deleteGap(db: Database, shard: number, id: string): void {
  db.prepare(`DELETE FROM ${GAPS_TABLE} WHERE shard = ? AND id = ?`).run(BigInt(shard), id);
  deleteSettledRows(db);
}

/** Forgets the settled rows of the tables that no longer have a gap. */
function deleteSettledRows(db: Database): void {
  const isClosed = `table_name NOT IN (SELECT table_name FROM ${GAPS_TABLE})`;
  db.exec(`DELETE FROM ${LAST_WRITES_TABLE} WHERE shard = ${SETTLED_ROWS_SHARD} AND ${isClosed}`);
}

export function readGaps(db: Database): CaptureGap[] {
  const rows = db.prepare(`SELECT table_name, shard, id, logged, emptied FROM ${GAPS_TABLE} ORDER BY table_name, shard`)
    .all();
  return rows.map(([table, shard, id, logged, emptied]) => {
    return {
      table: String(table),
      shard: Number(shard),
      id: String(id),
      logged: Number(logged),
      isEmptied: Number(emptied) > 0,
    };
  });
}

/** Deletes the gaps of a dropped table, so that a new table with the same name does not inherit them. */
export function deleteTableGaps(db: Database, table: string): void {
  db.prepare(`DELETE FROM ${GAPS_TABLE} WHERE table_name = ?`).run(fold(table));
}

/** Moves gaps and repair requests to the new names of renamed tables. The tables may have swapped names. */
export function renameRepairState(db: Database, tables: readonly Rename[]): void {
  for (const internalTable of [GAPS_TABLE, REPAIR_REQUESTS_TABLE, LAST_WRITES_TABLE]) {
    // OR REPLACE discards rows left over from an earlier table with the new name.
    const update = db.prepare(`UPDATE OR REPLACE ${internalTable} SET table_name = ? WHERE table_name = ?`);
    renameAll(tables, fold, (from, to) => update.run(to, from));
  }
  const move = db.prepare(`UPDATE OR REPLACE ${NODE_TABLE} SET name = ? WHERE name = ?`);
  renameAll(tables, fold, (from, to) => move.run(LAST_ID_KEY_PREFIX + to, LAST_ID_KEY_PREFIX + from));
}
