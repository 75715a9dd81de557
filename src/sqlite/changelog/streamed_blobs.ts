/**
 * Completes change log entries whose blobs were reserved with `zeroblob()` and then filled by `sqlite3_blob_write`.
 * Incremental I/O fires no trigger, so the entry has the zeros and only the table has the contents.
 */
import type { Database, Statement } from "../../core/database_interface.ts";
import type { SqlValue } from "../../wire/change.ts";
import { schemaVersion, type Table } from "../catalog/introspect.ts";
import { BusyError } from "../driver/connection.ts";
import { LazyStatement } from "../driver/lazy_statement.ts";
import { id, knownCollate } from "../driver/quote.ts";
import type { TextEncoding } from "../driver/values.ts";
import type { StoredEntry } from "./entry_reader.ts";
import { type ClassifyingLog, PendingIndex } from "./pending_index.ts";
import { IS_ENTRY, logName, valueColumn } from "./triggers.ts";

/** Only the end of a blob is examined. That takes constant time, and also finds a blob that was logged half written. */
const ZERO_TAIL_BYTES = 16;

/** The methods of ChangeLog that are needed here. */
interface Log extends ClassifyingLog {
  lowest(): number | undefined;
}

export class StreamedBlobs {
  private readonly lookups: Statement[] = [];
  private pending: PendingIndex | undefined;

  /** @param installedVersion returns the `PRAGMA schema_version` for which `table` is valid */
  constructor(
    private readonly db: Database,
    private readonly table: Table,
    private readonly encoding: TextEncoding,
    private readonly installedVersion: () => number,
  ) {}

  /**
   * Replaces unfilled blobs in `entries` with their contents. Only a row's newest entry is changed: for an older entry
   * the table may hold the value of a later transaction, which must not be published early.
   * @throws BusyError if the table must be read and a schema change has not been loaded yet
   */
  fill(entries: readonly StoredEntry[], log: Log): void {
    const { rowid, columns, keyIndexes } = this.table;
    // SQLite allows incremental writes neither to WITHOUT ROWID tables nor to key columns.
    if (rowid === undefined) return;
    for (let column = 0; column < columns.length; column++) {
      const candidates = entries.filter(({ values }) => endsInZeros(values[column]!));
      if (candidates.length === 0 || keyIndexes.includes(column)) continue;
      for (const { seq, values, contents } of this.readContents(candidates, column)) {
        // Another node may have set a column that was added after the entry was logged.
        if (log.columnsAddedAfter(seq).includes(column)) continue;
        // This check follows the read, so that it detects a concurrent update of the row.
        const key = keyIndexes.map((index) => values[index]!);
        if (this.newestEntry(key, column, log) === seq) values[column] = contents;
      }
    }
  }

  /**
   * Returns the entries whose row has a blob of the logged length but with different contents, and that blob. Many
   * ordinary blobs end in zeros too, so all entries are compared in one query.
   */
  private readContents(entries: readonly StoredEntry[], column: number): (StoredEntry & { contents: Uint8Array })[] {
    const lookup = this.lookups[column] ??= new LazyStatement(this.db, () => lookupSql(this.table, column));
    try {
      const rows = lookup.all(BigInt(entries[0]!.seq), BigInt(entries.at(-1)!.seq));
      const found = new Map(rows.map(([seq, contents]) => [Number(seq), contents as Uint8Array]));
      return entries.filter(({ seq }) => found.has(seq)).map((entry) => ({
        ...entry,
        contents: found.get(entry.seq)!,
      }));
    } finally {
      // After a rename, the lookup may have failed or read a different table.
      this.checkSchema();
    }
  }

  private checkSchema(): void {
    if (schemaVersion(this.db) !== this.installedVersion()) throw new BusyError("the schema is changing");
  }

  /** Returns the newest entry that publishes a row's column. */
  private newestEntry(key: readonly SqlValue[], column: number, log: Log): number {
    const pending = this.pending ??= new PendingIndex(
      this.db,
      { ...this.table, uniques: [] },
      this.encoding,
      () => [],
      log,
    );
    pending.discardBefore(log.lowest());
    while (!pending.indexNextBatch());
    const patch = pending.findPatchedColumns(key).find((patched) => patched.column === column);
    return Math.max(pending.findNewestEntry(key) ?? 0, patch?.seq ?? 0);
  }
}

function endsInZeros(value: SqlValue): boolean {
  if (!(value instanceof Uint8Array) || value.length === 0) return false;
  for (let i = Math.max(0, value.length - ZERO_TAIL_BYTES); i < value.length; i++) if (value[i] !== 0) return false;
  return true;
}

function lookupSql({ name, columns, key, collations }: Table, column: number): string {
  const [stored, logged] = [`t.${id(columns[column]!)}`, `l.${id(valueColumn(columns[column]!))}`];
  const sameRow = key.map((part, i) => `t.${id(part)}${knownCollate(collations[i]!)} = +l.${id(valueColumn(part))}`)
    .join(" AND ");
  return `SELECT l.seq, ${stored} FROM main.${id(logName(name))} AS l CROSS JOIN main.${id(name)} AS t
    WHERE l.seq BETWEEN ? AND ? AND l.${IS_ENTRY} AND ${sameRow} AND typeof(${stored}) = 'blob'
    AND length(${stored}) = length(${logged}) AND ${stored} COLLATE BINARY <> ${logged}`;
}
