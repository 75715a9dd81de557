/**
 * Completes the change log entries of a counted table. A trigger only logs that one copy of a row was added or removed,
 * because counting would scan the table in the application's transaction. The published count is the number of copies
 * just after the entry: the current number, minus the effect of later entries.
 */
import type { Database } from "../../core/database_interface.ts";
import { estimateBytes, OP_DELETE, OP_INSERT, OP_UPDATE } from "../../wire/change.ts";
import { COUNT_COLUMN } from "../../wire/counted_rows.ts";
import { schemaVersion, type Table } from "../catalog/introspect.ts";
import { CopyFinder, encodeTuple, RowMatcher, TUPLES_PER_SCAN } from "../catalog/row_matcher.ts";
import { BusyError, transaction } from "../driver/connection.ts";
import { id } from "../driver/quote.ts";
import type { TextEncoding } from "../driver/values.ts";
import type { EntryReader, ReadRunner, StoredEntry } from "./entry_reader.ts";
import { IS_ENTRY, logName, valueColumn } from "./triggers.ts";

/** Entries are counted ahead, up to this size, so that a backlog needs few scans. */
const MAX_WINDOW_BYTES = 8 * 1024 * 1024;
const MAX_READ_ENTRIES = 512;

/** The change in the number of copies. Entries that Marmot logged itself have a count and changed nothing. */
const DELTA_SQL = `CASE WHEN t.${id(valueColumn(COUNT_COLUMN))} NOTNULL THEN 0 WHEN t.op = ${OP_INSERT} THEN 1
  WHEN t.op = ${OP_DELETE} THEN -1 ELSE 0 END`;

export class CopyCounter {
  private readonly copies: CopyFinder;
  private readonly logged: RowMatcher;
  /** The counts of a window of entries, by `seq`. They stay valid because remote changes skip pending rows. */
  private counts = new Map<number, { readonly stamp: bigint; readonly count: number }>();

  /** @param installedVersion returns the `PRAGMA schema_version` for which `table` is valid */
  constructor(
    private readonly db: Database,
    private readonly table: Table,
    encoding: TextEncoding,
    private readonly installedVersion: () => number,
  ) {
    this.copies = new CopyFinder(db, table, encoding);
    this.logged = new RowMatcher(db, logName(table.name), table.key.map(valueColumn), encoding);
  }

  /**
   * Returns the entry with its count. It becomes a delete if no copy remains, and an upsert otherwise.
   * @throws BusyError if a schema change has not been loaded yet, or the entry no longer exists
   */
  complete(entry: StoredEntry, entries: EntryReader, runRead: ReadRunner): StoredEntry {
    if (this.counts.get(entry.seq)?.stamp !== entry.stamp) {
      runRead(() => transaction(this.db, "DEFERRED", () => this.countWindow(entry.seq, entries)));
    }
    const counted = this.counts.get(entry.seq);
    if (counted?.stamp !== entry.stamp) throw new BusyError("the change log is changing");
    const op = counted.count <= 0 ? OP_DELETE : entry.op === OP_DELETE ? OP_UPDATE : entry.op;
    return { ...entry, op, values: entry.values.with(0, BigInt(counted.count)) };
  }

  private countWindow(first: number, entries: EntryReader): void {
    if (schemaVersion(this.db) !== this.installedVersion()) throw new BusyError("the schema is changing");
    const window = readWindow(first, entries);
    const keys = window.map(({ values }) => this.table.keyIndexes.map((column) => values[column]!));
    const logged = this.logged.find(
      keys,
      { sql: `t.seq, ${DELTA_SQL}`, width: 2 },
      `t.seq >= ${first} AND t.${IS_ENTRY}`,
    );
    const countsBySeq = new Map<number, number>();
    this.copies.withKeys(keys, () => {
      for (const [name, key] of new Map(keys.map((key) => [encodeTuple(key), key]))) {
        let count = this.copies.findRowids(key).length;
        for (const [seq, delta] of logged.get(name)!.sort(([a], [b]) => Number(b) - Number(a))) {
          countsBySeq.set(Number(seq), count);
          count -= Number(delta);
        }
      }
    });
    // REPLACE deletes rows without firing triggers. A row that was replaced later must still be published, so that it
    // displaces the same rows on other nodes as it did here.
    const mayBeReplaced = this.table.uniques.length > 0;
    this.counts = new Map(window.map(({ seq, op, stamp }) => {
      const minimum = mayBeReplaced && op !== OP_DELETE ? 1 : 0;
      return [seq, { stamp, count: Math.max(minimum, countsBySeq.get(seq)!) }];
    }));
  }
}

/** Reads as many entries from `first` on as one scan can count. */
function readWindow(first: number, entries: EntryReader): StoredEntry[] {
  const window: StoredEntry[] = [];
  for (let bytes = 0; window.length < TUPLES_PER_SCAN && bytes < MAX_WINDOW_BYTES;) {
    const limit = Math.min(MAX_READ_ENTRIES, window.length + 1, TUPLES_PER_SCAN - window.length);
    const read = entries.read(window.at(-1)?.seq ?? first - 1, Number.MAX_SAFE_INTEGER, limit, (query) => query());
    for (const { values } of read) bytes += estimateBytes(values);
    window.push(...read);
    if (read.length < limit) break;
  }
  return window;
}
