/** Supplies the dashboard's conflicts at a cost that depends neither on the size of the log nor on that of its rows. */
import type { Database } from "../core/database_interface.ts";
import { formatBytes, formatCommand, quoteShellWord } from "../core/format.ts";
import { ConflictContext } from "../node/admin/conflict_context.ts";
import { describeConflict, formatRuns, listDifferences, listNotes, nameRow } from "../node/admin/conflict_format.ts";
import { type ConflictReport, toConflictReport } from "../node/admin/conflicts.ts";
import { listUnresolvedConflicts, type LoggedConflict, readConflicts } from "../sqlite/metadata/conflicts.ts";
import { ConflictScanCache } from "../sqlite/metadata/conflict_scan_cache.ts";
import { toCommandError } from "../state/data_directory.ts";
import { readForReport } from "../state/report_connection.ts";
import { SqlText, type SqlValue, type TableChanges } from "../wire/change.ts";
import type { Conflict } from "./page/state.ts";

const MAX_CONFLICTS = 50;
const MAX_VALUE_BYTES = 500;
/** Reading all conflicts again, to see whether their rows have changed, takes at most this share of the time. */
const MAX_REFRESH_SHARE = 0.01;

type ShownConflict = ConflictReport & Conflict;

export class DashboardConflicts {
  /** The previous result by version, which is reused until `refreshAt`. */
  private shown = new Map<string, ShownConflict>();
  private refreshAt = 0;
  private readonly newest = new ConflictScanCache((db) => listUnresolvedConflicts(db, MAX_CONFLICTS));

  constructor(private readonly dbPath: string) {}

  /**
   * Returns the newest unresolved conflicts, with long values shortened.
   * @throws MarmotError at once if the database is locked
   */
  read(): ShownConflict[] {
    const start = performance.now();
    const isRefresh = start >= this.refreshAt;
    try {
      this.shown = readForReport(this.dbPath, 0, (db) => this.readNewest(db, start, isRefresh));
    } catch (error) {
      throw toCommandError(this.dbPath, error);
    }
    if (isRefresh) this.refreshAt = start + (performance.now() - start) / MAX_REFRESH_SHARE;
    return [...this.shown.values()];
  }

  private readNewest(db: Database, now: number, isRefresh: boolean): Map<string, ShownConflict> {
    const shown = new Map<string, ShownConflict>();
    let context: ConflictContext | undefined;
    for (const { id, version } of this.newest.read(db, now)) {
      const conflict = (isRefresh ? undefined : this.shown.get(version)) ??
        readConflicts(db, { id }).map((found) => this.format(found, context ??= new ConflictContext(db)))[0];
      if (conflict !== undefined) shown.set(version, conflict);
    }
    return shown;
  }

  private format({ renumbered, ...conflict }: LoggedConflict, context: ConflictContext): ShownConflict {
    const { winner, loser } = conflict;
    const command = (flag: string) =>
      `${formatCommand("conflicts", this.dbPath)} ${flag} ${quoteShellWord(conflict.id)}`;
    const excerpts = { winner: excerptRow(winner, loser), loser: excerptRow(loser, winner) };
    const compared = context.addCollidedColumns(toConflictReport({ ...conflict, ...excerpts }));
    const report = toConflictReport({ ...conflict, winner: mapRow(winner, shorten), loser: mapRow(loser, shorten) });
    return {
      ...report,
      ...compared.unique && { unique: compared.unique },
      ...renumbered && { movedIds: formatRuns(renumbered.runs) },
      title: nameRow(report),
      description: describeConflict(report),
      notes: listNotes(report),
      differences: listDifferences(compared),
      hasChanged: context.hasChangedSince(conflict),
      restoreCommand: command("--restore"),
      dismissCommand: command("--dismiss"),
    };
  }
}

function mapRow(
  row: TableChanges | undefined,
  map: (value: SqlValue, column: string) => SqlValue,
): TableChanges | undefined {
  const mapValues = (values: readonly SqlValue[]) => values.map((value, index) => map(value, row!.columns[index]!));
  return row && { ...row, changes: row.changes.map((change) => ({ ...change, values: mapValues(change.values) })) };
}

/** Keeps of each long value only the part in which it first differs from the other row, to spare formatting the rest. */
function excerptRow(row: TableChanges | undefined, other: TableChanges | undefined): TableChanges | undefined {
  return mapRow(row, (value, column) => {
    const rival = other?.changes[0]?.values[other.columns.indexOf(column)];
    if (value instanceof SqlText) return new SqlText(excerpt(value.bytes, rival instanceof SqlText && rival.bytes));
    return value instanceof Uint8Array ? excerpt(value, rival instanceof Uint8Array && rival) : value;
  });
}

function excerpt(bytes: Uint8Array, rival: Uint8Array | false): Uint8Array {
  let common = 0;
  while (rival && common < bytes.length && bytes[common] === rival[common]) common++;
  const isEqual = rival && common === Math.max(bytes.length, rival.length);
  const start = isEqual ? 0 : Math.max(0, common - MAX_VALUE_BYTES / 2);
  return bytes.subarray(start, start + MAX_VALUE_BYTES);
}

/** Replaces a long value with a text that gives its size and, for text, its start. */
function shorten(value: SqlValue): SqlValue {
  const bytes = value instanceof SqlText ? value.bytes : value;
  if (!(bytes instanceof Uint8Array) || bytes.length <= MAX_VALUE_BYTES) return value;
  // Streaming drops a character that the cut has split.
  const start = value instanceof SqlText
    ? `${new TextDecoder().decode(bytes.subarray(0, MAX_VALUE_BYTES), { stream: true })}…`
    : "blob";
  return new SqlText(new TextEncoder().encode(`${start} (${formatBytes(bytes.length)})`));
}
