/** Stores the conflicts that another node is expected to log, until that node takes them from a snapshot. */
import type { Database } from "../../core/database_interface.ts";
import { decodeFrame, encodeFrame } from "../../wire/frame_codec.ts";
import { LAST_WRITES_TABLE, readMetadata } from "../catalog/internal_tables.ts";
import { type Conflict, ConflictStore } from "./conflicts.ts";

/**
 * The conflicts share the table of last writes, under a shard that no repair request has. `asker` is the winning node,
 * `origin` has the conflict as JSON, and `uniques` its rows.
 */
const SHARD = -2;
const SEQUENCE_SQL = "origin ->> 'sequence'";

/** @param sequence the stream position of the losing change */
export function saveOvertakenRow(db: Database, { winner, loser, ...fields }: Conflict, sequence: number): void {
  const rows = encodeFrame([loser, winner].filter((row) => row !== undefined));
  db.prepare(`INSERT OR IGNORE INTO ${LAST_WRITES_TABLE} VALUES (${SHARD}, ?, '', ?, ?, ?)`)
    .run(fields.winnerNode, fields.id, JSON.stringify({ ...fields, sequence }), rows);
}

/** Deletes the conflicts that a node has logged itself, because it has applied the stream up to `cursor`. */
export function deleteOvertakenRows(db: Database, winnerNode: string, cursor: number): void {
  db.prepare(`DELETE FROM ${LAST_WRITES_TABLE} WHERE shard = ${SHARD} AND asker = ? AND ${SEQUENCE_SQL} <= ?`)
    .run(winnerNode, BigInt(cursor));
}

/** Logs the conflicts that this node has won against the messages after `cursor`, which its resync skips. */
export function logOvertakenRows(db: Database, snapshot: Database, cursor: number): void {
  const store = new ConflictStore(db);
  const select = snapshot.prepare(
    `SELECT origin, uniques FROM ${LAST_WRITES_TABLE} WHERE shard = ${SHARD} AND asker = ? AND ${SEQUENCE_SQL} > ?`,
  );
  for (const [fields, rows] of select.all(readMetadata(db, "id")!, BigInt(cursor))) {
    const [loser, winner] = decodeFrame(rows as Uint8Array);
    store.record({ ...JSON.parse(String(fields)), winner, loser });
  }
}
