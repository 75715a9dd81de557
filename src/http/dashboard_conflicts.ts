/** Supplies the dashboard's conflicts at a cost that depends neither on the size of the log nor on that of its rows. */
import { formatBytes, formatCommand, quoteShellWord } from "../core/format.ts";
import { formatRuns } from "../node/admin/conflict_format.ts";
import { type ConflictReport, toConflictReport } from "../node/admin/conflicts.ts";
import { listUnresolvedConflicts, type LoggedConflict, readConflicts } from "../sqlite/metadata/conflicts.ts";
import { ConflictScanCache } from "../sqlite/metadata/conflict_scan_cache.ts";
import { withDatabase } from "../state/data_directory.ts";
import { SqlText, type SqlValue, type TableChanges } from "../wire/change.ts";

const MAX_CONFLICTS = 50;
const MAX_VALUE_BYTES = 500;

interface ShownConflict extends ConflictReport {
  readonly movedIds?: string[][];
  readonly restoreCommand: string;
  readonly dismissCommand: string;
}

export class DashboardConflicts {
  /** The previous result by version, so that each conflict's rows are read only once. */
  private shown = new Map<string, ShownConflict>();
  private readonly newest = new ConflictScanCache((db) => listUnresolvedConflicts(db, MAX_CONFLICTS));

  constructor(private readonly dbPath: string) {}

  /**
   * Returns the newest unresolved conflicts, with long values shortened.
   * @throws MarmotError at once if the database is locked
   */
  read(): ShownConflict[] {
    this.shown = withDatabase(this.dbPath, { readOnly: true, busyTimeoutMs: 0 }, (db) => {
      const shown = new Map<string, ShownConflict>();
      for (const { id, version } of this.newest.read(db, performance.now())) {
        const conflict = this.shown.get(version) ?? readConflicts(db, { id }).map((found) => this.format(found))[0];
        if (conflict !== undefined) shown.set(version, conflict);
      }
      return shown;
    });
    return [...this.shown.values()];
  }

  private format({ renumbered, ...conflict }: LoggedConflict): ShownConflict {
    const command = (flag: string) =>
      `${formatCommand("conflicts", this.dbPath)} ${flag} ${quoteShellWord(conflict.id)}`;
    return {
      ...toConflictReport({ ...conflict, winner: shortenRow(conflict.winner), loser: shortenRow(conflict.loser) }),
      ...renumbered && { movedIds: formatRuns(renumbered.runs) },
      restoreCommand: command("--restore"),
      dismissCommand: command("--dismiss"),
    };
  }
}

function shortenRow(row: TableChanges | undefined): TableChanges | undefined {
  return row && { ...row, changes: row.changes.map((change) => ({ ...change, values: change.values.map(shorten) })) };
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
