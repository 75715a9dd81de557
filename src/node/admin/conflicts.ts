/** Implements `marmot conflicts`, which lists rows that lost a conflict, and restores or dismisses them. */
import type { Database } from "../../core/database_interface.ts";
import { EXIT, MarmotError } from "../../core/errors.ts";
import { formatCommand, quoteShellWord } from "../../core/format.ts";
import { withDatabase } from "../../state/data_directory.ts";
import { transaction } from "../../sqlite/driver/connection.ts";
import {
  type ConflictFilter,
  type ConflictKind,
  countDroppedConflicts,
  type LoggedConflict,
  readConflicts,
  type Renumbering,
  type Resolution,
  toRowRecord,
  writeResolution,
} from "../../sqlite/metadata/conflicts.ts";
import { readCapturedTables } from "../../sqlite/metadata/id_partitions.ts";
import { hasInternalTables } from "../../sqlite/catalog/internal_tables.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import { readMirroredTables } from "../../sqlite/mirror/virtual_tables.ts";
import { recordLoggedWrites } from "../../sqlite/writer/logged_writes.ts";
import { restoreRow } from "../../sqlite/writer/restore_conflict_row.ts";
import { listRemoteOverflows } from "../../sqlite/metadata/overflow_summary.ts";
import { describeUnlistedConflicts } from "../../state/status.ts";
import { ConflictContext } from "./conflict_context.ts";
import { OverflowAccess } from "./overflow_access.ts";

/** A conflict in the format of `marmot conflicts --json`. */
export interface ConflictReport {
  readonly id: string;
  /** The time of the conflict, in ISO 8601 format. */
  readonly time: string;
  readonly table: string;
  readonly kind: ConflictKind;
  readonly winner: ConflictSide;
  readonly loser: ConflictSide;
  /** The columns of the table's key. */
  readonly key?: readonly string[];
  /** For a displaced row, the columns of the UNIQUE constraints in which it collided with the winner. */
  readonly unique?: readonly string[];
  /** For the kind "renumbered", the old and new IDs. Both sides then name the node that moved the rows, and no row. */
  readonly renumbered?: Renumbering;
  /** Null until an operator restores or dismisses the conflict, unless Marmot has merged the rows. */
  readonly resolution?: Resolution | null;
}

export interface ConflictSide {
  /** The ID of the node that made the change. */
  readonly node: string;
  /** The row by column name, or null for a deletion. A blob is represented as {"hex": …}. */
  readonly row: Readonly<Record<string, unknown>> | null;
}

/**
 * Lists the conflicts in a database's conflict log and in its node's overflow file.
 * @throws MarmotError if the database is missing, unreadable or locked, or (usage) if the table is not replicated
 */
export function listConflicts(dbPath: string, filter: ConflictFilter): Promise<readonly ConflictReport[]> {
  return Promise.resolve([...iterateConflicts(dbPath, filter)]);
}

/** Like `listConflicts`, but reads the overflow file only as the result is used. Its entries come first. */
export function iterateConflicts(dbPath: string, wanted: ConflictFilter): IteratorObject<ConflictReport> {
  return withConflictLog(dbPath, true, (db) => {
    const [context, filter] = [new ConflictContext(db), resolveMirror(db, wanted)];
    // The log is read first, so that an entry which moves to the file meanwhile is not missed.
    const [logged, overflow] = [readConflicts(db, filter), new OverflowAccess(dbPath, db)];
    if (logged.length === 0) requireKnownTable(db, overflow, filter);
    const ids = new Set(logged.map(({ id }) => id));
    const all = [overflow.read([filter]).filter(({ id }) => !ids.has(id)), logged].values().flatMap((part) => part);
    return all.map((conflict) => context.addCollidedColumns(toConflictReport(conflict)));
  });
}

/** The log has a virtual table's conflicts under the name of its mirror. */
function resolveMirror(db: Database, filter: ConflictFilter): ConflictFilter {
  const virtual = readMirroredTables(db).find(({ name }) => fold(name) === fold(filter.table ?? ""));
  return virtual === undefined ? filter : { ...filter, table: virtual.mirror };
}

/** Describes the conflicts, of all tables, that this node cannot list. */
export function describeUnlisted(dbPath: string): string[] {
  const read = (db: Database) => ({ dropped: countDroppedConflicts(db), elsewhere: listRemoteOverflows(db) });
  return describeUnlistedConflicts(withConflictLog(dbPath, true, read));
}

/** Call it if the log has no matching entry. A dropped table can still have conflicts. */
function requireKnownTable(db: Database, overflow: OverflowAccess, filter: ConflictFilter): void {
  const { table } = filter;
  if (table === undefined || readCapturedTables(db).tables.some(({ name }) => fold(name) === fold(table))) return;
  if (overflow.read([filter]).some(() => true)) return;
  throw new MarmotError(`Cannot list conflicts: ${table} is not a replicated table.`, EXIT.usage);
}

/**
 * Writes the losing row back to its table as an ordinary change, which replicates to all nodes. If two rows were
 * inserted with the same database-assigned ID, the losing row is inserted as a new row. The conflict becomes resolved,
 * and a row that has already been restored is not inserted again.
 * @param options With `force`, values that were written after the conflict are replaced, and logged as a new conflict.
 * @returns a description of what was written
 * @throws MarmotError (refused) if the conflict does not exist or has no row to restore, or if the values have changed
 */
export async function restoreConflict(
  dbPath: string,
  id: string,
  options: { readonly force?: boolean } = {},
): Promise<string> {
  const [written] = await restoreConflicts(dbPath, [id], options);
  return written!;
}

/** Restores several conflicts in order, in one transaction. If any of them fails, nothing is written. */
export function restoreConflicts(
  dbPath: string,
  ids: readonly string[],
  { force = false }: { force?: boolean } = {},
): Promise<string[]> {
  return Promise.resolve(changeConflictLog(dbPath, (db, overflow) => {
    const conflicts = requireConflicts(db, overflow, ids, "restore");
    return recordLoggedWrites(db, () => conflicts.map((conflict) => restoreOne(db, conflict, force)));
  }));
}

/**
 * Marks conflicts as resolved without changing any rows.
 * @param wanted the IDs of the conflicts, or a filter that selects them
 * @returns the number of conflicts that were unresolved
 * @throws MarmotError (refused) if an ID does not exist. Nothing is dismissed in that case.
 */
export function dismissConflicts(dbPath: string, wanted: readonly string[] | ConflictFilter): number {
  return changeConflictLog(dbPath, (db, overflow) => {
    const selection = "length" in wanted ? wanted : resolveMirror(db, wanted);
    const selected = "length" in selection
      ? requireConflicts(db, overflow, selection, "dismiss")
      : readConflicts(db, selection);
    const unresolved = selected.filter(({ resolution }) => resolution === null);
    for (const conflict of unresolved) writeResolution(db, conflict, "dismissed");
    if ("length" in selection) return unresolved.length;
    if (selected.length === 0) requireKnownTable(db, overflow, selection);
    return unresolved.length + overflow.dismiss(db, selection, new Set(selected.map(({ id }) => id)));
  });
}

/** Returns each conflict once, in the order of the IDs. */
function requireConflicts(
  db: Database,
  overflow: OverflowAccess,
  ids: readonly string[],
  action: "restore" | "dismiss",
): LoggedConflict[] {
  const found = new Map(ids.map((id) => [id, readConflicts(db, { id })[0]]));
  const missing = [...found].flatMap(([id, conflict]) => conflict === undefined ? { id } : []);
  for (const conflict of overflow.read(missing)) found.set(conflict.id, conflict);
  return [...found].map(([id, conflict]) => {
    if (conflict !== undefined) return conflict;
    throw new MarmotError(
      `Cannot ${action} ${id}: no such conflict. Run \`marmot conflicts\` to list the conflicts.`,
      EXIT.refused,
    );
  });
}

function restoreOne(db: Database, conflict: LoggedConflict, force: boolean): string {
  const { id } = conflict;
  // Repeating an update cannot create a second record, and lets the operator choose again between several losers.
  if (conflict.resolution === "restored" && conflict.kind !== "update/update") {
    return `Conflict ${id} has already been restored. Nothing was changed.`;
  }
  if (conflict.loser === undefined) {
    const reason = conflict.kind === "renumbered"
      ? "no row was lost, and other rows may have the old IDs. Correct what still refers to the old IDs."
      : "the losing change was a deletion. To repeat it, delete the row yourself.";
    throw new MarmotError(
      `Cannot restore ${id}: ${reason} Then run \`${formatCommand("conflicts", db.path)} --dismiss ${
        quoteShellWord(id)
      }\`.`,
      EXIT.refused,
    );
  }
  const written = restoreRow(db, conflict.loser, conflict.kind, conflict.winner, force);
  writeResolution(db, conflict, "restored");
  return written;
}

function changeConflictLog<T>(dbPath: string, change: (db: Database, overflow: OverflowAccess) => T): T {
  return withConflictLog(
    dbPath,
    false,
    (db) => transaction(db, "IMMEDIATE", () => change(db, new OverflowAccess(dbPath, db))),
  );
}

function withConflictLog<T>(dbPath: string, readOnly: boolean, action: (db: Database) => T): T {
  return withDatabase(dbPath, { readOnly }, (db) => {
    if (hasInternalTables(db)) return action(db);
    throw new MarmotError(`Cannot read ${dbPath}: Marmot has never run on this database.`, EXIT.refused);
  });
}

export function toConflictReport(conflict: LoggedConflict): ConflictReport {
  const { id, time, table, kind, winnerNode, loserNode, winner, loser, renumbered, resolution } = conflict;
  const shape = loser ?? winner;
  return {
    id,
    time: new Date(time).toISOString(),
    table,
    kind,
    winner: { node: winnerNode, row: toRowRecord(winner) },
    loser: { node: loserNode, row: toRowRecord(loser) },
    key: shape?.key.map((index) => shape.columns[index]!) ?? [],
    ...renumbered && { renumbered },
    resolution,
  };
}
