/** Implements `marmot conflicts`, which lists rows that lost a conflict and restores them as ordinary writes. */
import type { Database } from "../../core/database_interface.ts";
import { EXIT, MarmotError } from "../../core/errors.ts";
import { findDatabase, toCommandError } from "../../state/data_directory.ts";
import { openDatabase, transaction } from "../../sqlite/driver/connection.ts";
import {
  type Conflict,
  type ConflictFilter,
  countDroppedConflicts,
  readConflicts,
} from "../../sqlite/metadata/conflicts.ts";
import { readCapturedTables } from "../../sqlite/metadata/id_partitions.ts";
import { hasInternalTables } from "../../sqlite/catalog/internal_tables.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import { restoreRow } from "../../sqlite/writer/restore_conflict_row.ts";
import { type TableChanges, toDisplayValue } from "../../wire/change.ts";

/** How long to wait for another process's lock. */
const BUSY_TIMEOUT_MS = 10_000;
const MAX_ROW_TEXT_LENGTH = 60;

/** A conflict in the format of `marmot conflicts --json`. */
export interface ConflictReport {
  readonly id: string;
  /** The time of the conflict, in ISO 8601 format. */
  readonly time: string;
  readonly table: string;
  readonly kind: Conflict["kind"];
  readonly winner: ConflictSide;
  readonly loser: ConflictSide;
}

export interface ConflictSide {
  /** The ID of the node that made the change. */
  readonly node: string;
  /** The row by column name, or null for a deletion. A blob is represented as {"hex": …}. */
  readonly row: Readonly<Record<string, unknown>> | null;
}

/**
 * Lists the conflicts in a database's conflict log.
 * @throws MarmotError if the database is missing, unreadable or locked, or (usage) if the table is not replicated
 */
export function listConflicts(dbPath: string, filter: ConflictFilter): Promise<readonly ConflictReport[]> {
  return Promise.resolve(withDatabase(dbPath, true, (db) => {
    const conflicts = readConflicts(db, filter);
    // Check the table only if nothing was found, because a dropped table can still have conflicts.
    if (conflicts.length === 0 && filter.table !== undefined) requireReplicated(db, filter.table);
    return conflicts.map(toConflictReport);
  }));
}

/** Returns how many conflicts, of all tables, are missing from the log because of its limits. */
export function readDroppedConflictCount(dbPath: string): number {
  return withDatabase(dbPath, true, countDroppedConflicts);
}

function requireReplicated(db: Database, table: string): void {
  if (readCapturedTables(db).tables.some(({ name }) => fold(name) === fold(table))) return;
  throw new MarmotError(`Cannot list conflicts: ${table} is not a replicated table.`, EXIT.usage);
}

/**
 * Writes the losing row back to its table as an ordinary change, which replicates to all nodes. If two rows were
 * inserted with the same database-assigned ID, the losing row is inserted as a new row.
 * @returns a description of what was written
 * @throws MarmotError (refused) if the conflict does not exist or has no row to restore
 */
export async function restoreConflict(dbPath: string, id: string): Promise<string> {
  const [written] = await restoreConflicts(dbPath, [id]);
  return written!;
}

/** Restores several conflicts in order, in one transaction. If any of them fails, nothing is written. */
export function restoreConflicts(dbPath: string, ids: readonly string[]): Promise<string[]> {
  // Restoring an ID twice could insert two rows.
  const uniqueIds = [...new Set(ids)];
  return Promise.resolve(
    withDatabase(dbPath, false, (db) => transaction(db, "IMMEDIATE", () => uniqueIds.map((id) => restoreOne(db, id)))),
  );
}

function restoreOne(db: Database, id: string): string {
  const [conflict] = readConflicts(db, { id });
  if (conflict === undefined) {
    throw new MarmotError(
      `Cannot restore ${id}: no such conflict. Run \`marmot conflicts\` to list the conflicts.`,
      EXIT.refused,
    );
  }
  if (conflict.loser === undefined) {
    throw new MarmotError(
      `Cannot restore ${id}: the losing change was a deletion. To repeat it, delete the row yourself.`,
      EXIT.refused,
    );
  }
  return restoreRow(db, conflict.loser, conflict.kind);
}

function withDatabase<T>(dbPath: string, readOnly: boolean, action: (db: Database) => T): T {
  const { dbPath: path } = findDatabase(dbPath, false);
  try {
    const db = openDatabase(path, { readOnly, busyTimeoutMs: BUSY_TIMEOUT_MS });
    try {
      if (!hasInternalTables(db)) {
        throw new MarmotError(`Cannot read ${dbPath}: Marmot has never run on this database.`, EXIT.refused);
      }
      return action(db);
    } finally {
      db.close();
    }
  } catch (error) {
    throw toCommandError(path, error);
  }
}

function toConflictReport({ id, time, table, kind, winnerNode, loserNode, winner, loser }: Conflict): ConflictReport {
  return {
    id,
    time: new Date(time).toISOString(),
    table,
    kind,
    winner: { node: winnerNode, row: toRowRecord(winner) },
    loser: { node: loserNode, row: toRowRecord(loser) },
  };
}

function toRowRecord(changes: TableChanges | undefined): Record<string, unknown> | null {
  const values = changes?.changes[0]?.values;
  if (changes === undefined || values === undefined) return null;
  return Object.fromEntries(changes.columns.map((column, index) => [column, toDisplayValue(values[index]!)]));
}

const KIND_DESCRIPTIONS: Readonly<Record<Conflict["kind"], string>> = {
  "insert/insert": "two nodes inserted rows with the same ID; one row was overwritten",
  "update/update": "two nodes updated the same row",
  "update/delete": "one node updated the row and another deleted it",
  "displaced": "another row has the same UNIQUE value",
};

/** Formats conflicts as the text that `marmot conflicts` prints. */
export function formatConflicts(conflicts: readonly ConflictReport[]): string {
  if (conflicts.length === 0) return "No conflicts.";
  const formatSide = ({ node, row }: ConflictSide) => {
    const rowText = row === null
      ? "deleted"
      : JSON.stringify(row, (_, value) => typeof value === "bigint" ? `${value}` : value);
    return `${node.slice(0, 8)}  ${
      rowText.length > MAX_ROW_TEXT_LENGTH ? `${rowText.slice(0, MAX_ROW_TEXT_LENGTH)}…` : rowText
    }`;
  };
  const lines = conflicts.flatMap((conflict) => [
    `${conflict.id}  ${conflict.time}  ${conflict.table}: ${KIND_DESCRIPTIONS[conflict.kind]}`,
    `  winner  ${formatSide(conflict.winner)}`,
    `  loser   ${formatSide(conflict.loser)}`,
  ]);
  return [...lines, "", "To restore a losing row, run `marmot conflicts --restore ID`."].join("\n");
}
