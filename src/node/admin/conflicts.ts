/** The command `marmot conflicts`: shows changes that lost against later ones, and writes them back as ordinary changes. */
import type { Database } from "../../core/database_interface.ts";
import { EXIT, MarmotError } from "../../core/errors.ts";
import { commandProblem, findDatabase } from "../../state/data_directory.ts";
import { openDatabase, transaction } from "../../sqlite/driver/connection.ts";
import {
  type Conflict,
  type ConflictFilter,
  countDroppedConflicts,
  readConflicts,
} from "../../sqlite/metadata/conflicts.ts";
import { readCaptured } from "../../sqlite/metadata/id_partitions.ts";
import { hasOwnTables } from "../../sqlite/catalog/internal_tables.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import { restoreRow } from "../../sqlite/writer/restore_conflict_row.ts";
import { plainValue, type TableChanges } from "../../wire/change.ts";

/** How long another process's lock is waited for, ms */
const BUSY_TIMEOUT_MS = 10_000;
const SHOWN_TEXT = 60;

/** A conflict as `--json` prints it. */
export interface ConflictReport {
  readonly id: string;
  /** ISO 8601 */
  readonly time: string;
  readonly table: string;
  readonly kind: Conflict["kind"];
  readonly winner: ConflictSide;
  readonly loser: ConflictSide;
}

export interface ConflictSide {
  /** id of the node */
  readonly node: string;
  /** column → value; null where the row was deleted. A blob is {"hex": …} */
  readonly row: Readonly<Record<string, unknown>> | null;
}

/** @throws MarmotError when the database is not there, can't be read, or is locked; and (usage) for a table that is not replicated */
export function listConflicts(dbPath: string, filter: ConflictFilter): Promise<readonly ConflictReport[]> {
  return Promise.resolve(withDatabase(dbPath, true, (db) => {
    const found = readConflicts(db, filter);
    // one that was dropped since may have some
    if (found.length === 0 && filter.table !== undefined) requireReplicated(db, filter.table);
    return found.map(reportOf);
  }));
}

/** Returns how many conflicts, of all tables, are missing from the log because of its limits. */
export function droppedConflicts(dbPath: string): number {
  return withDatabase(dbPath, true, countDroppedConflicts);
}

function requireReplicated(db: Database, table: string): void {
  if (readCaptured(db).tables.some(({ name }) => fold(name) === fold(table))) return;
  throw new MarmotError(`Cannot list conflicts: ${table} is not a table that is replicated.`, EXIT.usage);
}

/**
 * Writes what lost back to its table, as the application would: it is captured and reaches all nodes. Of two rows that were
 * inserted under one id that the database gave, the lost one becomes a new row.
 * @returns what was written
 * @throws MarmotError (refused) when there is no such conflict, or nothing to write back
 */
export async function restoreConflict(dbPath: string, id: string): Promise<string> {
  const [written] = await restoreConflicts(dbPath, [id]);
  return written!;
}

/** The same for several, in this order. Nothing is written where one of them can't be. */
export function restoreConflicts(dbPath: string, ids: readonly string[]): Promise<string[]> {
  // one that is named twice would become two rows
  const each = [...new Set(ids)];
  return Promise.resolve(
    withDatabase(dbPath, false, (db) => transaction(db, "IMMEDIATE", () => each.map((id) => restoreOne(db, id)))),
  );
}

function restoreOne(db: Database, id: string): string {
  const [conflict] = readConflicts(db, { id });
  if (conflict === undefined) {
    throw new MarmotError(
      `Cannot restore ${id}: there is no such conflict. \`marmot conflicts\` lists them.`,
      EXIT.refused,
    );
  }
  if (conflict.loser === undefined) {
    throw new MarmotError(
      `Cannot restore ${id}: what lost is a deletion. Delete the row if that is wanted.`,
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
      if (!hasOwnTables(db)) throw new MarmotError(`Cannot read ${dbPath}: Marmot never ran on it.`, EXIT.refused);
      return action(db);
    } finally {
      db.close();
    }
  } catch (error) {
    throw commandProblem(path, error);
  }
}

function reportOf({ id, time, table, kind, winnerNode, loserNode, winner, loser }: Conflict): ConflictReport {
  return {
    id,
    time: new Date(time).toISOString(),
    table,
    kind,
    winner: { node: winnerNode, row: rowOf(winner) },
    loser: { node: loserNode, row: rowOf(loser) },
  };
}

function rowOf(changes: TableChanges | undefined): Record<string, unknown> | null {
  const values = changes?.changes[0]?.values;
  if (changes === undefined || values === undefined) return null;
  return Object.fromEntries(changes.columns.map((column, place) => [column, plainValue(values[place]!)]));
}

const MEANINGS: Readonly<Record<Conflict["kind"], string>> = {
  "insert/insert": "two nodes inserted a row with the same id: one of two records is gone from the table",
  "update/update": "two nodes changed the row",
  "update/delete": "one node changed the row, the other one deleted it",
  "displaced": "another row has the same UNIQUE value",
};

export function formatConflicts(conflicts: readonly ConflictReport[]): string {
  if (conflicts.length === 0) return "No conflicts.";
  const text = ({ node, row }: ConflictSide) => {
    const said = row === null
      ? "deleted"
      : JSON.stringify(row, (_, value) => typeof value === "bigint" ? `${value}` : value);
    return `${node.slice(0, 8)}  ${said.length > SHOWN_TEXT ? `${said.slice(0, SHOWN_TEXT)}…` : said}`;
  };
  const lines = conflicts.flatMap((conflict) => [
    `${conflict.id}  ${conflict.time}  ${conflict.table}: ${MEANINGS[conflict.kind]}`,
    `  stayed  ${text(conflict.winner)}`,
    `  lost    ${text(conflict.loser)}`,
  ]);
  return [...lines, "", "`marmot conflicts --restore ID` writes what lost back."].join("\n");
}
