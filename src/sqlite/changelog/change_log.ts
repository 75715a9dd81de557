/** Reads a table's change log and deletes its entries once they are acknowledged. */
import {
  type Change,
  estimateBytes,
  type Op,
  OP_DELETE,
  OP_INSERT,
  OP_UPDATE,
  type SqlValue,
  type TableShape,
} from "../../wire/change.ts";
import type { Database, Statement } from "../../core/database_interface.ts";
import { EXIT, MarmotError } from "../../core/errors.ts";
import { transaction } from "../driver/connection.ts";
import { EntryReader, type LargeEntryCheck, type StoredEntry } from "./entry_reader.ts";
import { LazyStatement } from "../driver/lazy_statement.ts";
import { COLUMNS_TABLE, readMetadata, writeMetadata } from "../catalog/internal_tables.ts";
import { id, LIMIT } from "../driver/quote.ts";
import { schemaVersion } from "../catalog/introspect.ts";
import type { StreamedBlobs } from "./streamed_blobs.ts";
import { IS_ENTRY, logName, parseLogName, valueColumn } from "./triggers.ts";
import type { TextEncoding } from "../driver/values.ts";
import { isCounted } from "../../wire/counted_rows.ts";
import { isSameStamp } from "../../wire/id_origin.ts";
import { KEEP } from "../../wire/patch.ts";
import type { CopyCounter } from "./copy_counter.ts";
import { clearInitialEntries } from "./initial_entries.ts";
import type { MergeRules } from "../catalog/merge_rules.ts";
import {
  type Classification,
  OP_BEFORE_IMAGE,
  OP_MERGED_UPDATE,
  OP_WITHDRAWN,
  OP_WITHDRAWN_PATCH,
  UpdateClassifier,
} from "./update_classifier.ts";
import { deleteAccounts, forgetStreamValues } from "./sum_debts.ts";
import { type Count, toCount } from "./sum_entries.ts";

/**
 * Entries are read in chunks. The first chunk has at most this many rows, and fewer if recent entries were large. Later
 * chunks grow until they reach MAX_CHUNK_ROWS or about TARGET_CHUNK_BYTES.
 */
const FIRST_CHUNK_ROWS = 16;
const MAX_CHUNK_ROWS = 512;
const TARGET_CHUNK_BYTES = 512 * 1024;
/**
 * If runs of consecutive entries are shorter than this on average, one list is deleted instead of one range per run.
 */
const MIN_AVERAGE_RUN_LENGTH = 4;
/** Stamps are compared by their sum. Discarding this many low bits lets MAX_SUMMED_STAMPS add up without overflow. */
const STAMP_SHIFT_BITS = 20n;
const MAX_SUMMED_STAMPS = 2 ** 19;
/** The number of preceding entries that are searched for a row's insert. */
const INSERT_LOOKBACK_ENTRIES = 1_000;
/** Entries whose sequence numbers are at most this far apart are fetched with one range query. */
const MAX_LOOKUP_GAP = 16;
const MEASURED_ROWS = 1_000;

export interface LogShape extends TableShape {
  readonly collations: readonly string[];
  /** Maps the index of an added column to the last entry that was logged before the column existed. */
  readonly backfilledThrough: ReadonlyMap<number, number>;
  /** True if the key can contain NULL. Rows that share such a key are replicated as a single row. */
  readonly nullableKey: boolean;
  /** Undefined if the log cannot contain before-images. */
  readonly merge?: MergeRules | undefined;
}

export interface ClassifiedEntry extends StoredEntry {
  /** The row before an update, if it was logged. */
  readonly before?: readonly SqlValue[] | undefined;
  /** Set for OP_MERGED_UPDATE. */
  readonly classification?: Classification;
}

/** The change log of one table. Each entry has a sequence number (`seq`) and a random `stamp` that identifies it. */
export class ChangeLog {
  private readonly entries: EntryReader;
  private readonly selectHighestSeq: Statement;
  private readonly selectOldestSeq: Statement;
  private readonly selectCount: Statement;
  private readonly stamp: Statement;
  private readonly stamps: Statement;
  private readonly selectStampSum: Statement;
  private readonly selectNullKey: Statement;
  private readonly op: Statement;
  private readonly selectRecentInsert: Statement;
  private readonly deleteRange: Statement;
  private readonly deleteListed: Statement;
  private readonly addBookmark: Statement;
  private readonly removeBookmark: Statement;
  private readonly deleteBeforeImages: Statement;
  private readonly countRange: Statement;
  private readonly selectWithdrawn: Statement;
  private readonly markWithdrawn: Statement;
  /** The statements that name particular columns, by their SQL. */
  private readonly columnStatements = new Map<string, Statement>();
  private readonly classifier: UpdateClassifier;
  /** Entries up to this sequence number were logged before the table had all of its current columns. */
  private readonly lastBackfilledSeq: number;
  private firstChunkRows = FIRST_CHUNK_ROWS;
  /** The highest sequence number that this instance has deleted. */
  private bookmark = 0;
  /** The stamps of the pending entries that apply has logged through this instance, by sequence number. */
  private readonly corrections = new Map<number, bigint>();

  constructor(
    private readonly db: Database,
    readonly shape: LogShape,
    encoding: TextEncoding,
    private readonly blobs?: StreamedBlobs,
    readonly copies?: CopyCounter,
  ) {
    this.lastBackfilledSeq = Math.max(0, ...shape.backfilledThrough.values());
    const log = id(logName(shape.table));
    const prepare = (sql: string) => new LazyStatement(db, () => sql);
    const values = shape.columns.map((column) => `l.${id(valueColumn(column))}`);
    this.entries = new EntryReader(db, log, values, encoding, shape.affinities);
    this.selectHighestSeq = prepare(`SELECT max(seq) FROM ${log}`);
    this.selectOldestSeq = prepare(`SELECT seq FROM ${log} WHERE ${IS_ENTRY} ORDER BY seq LIMIT 1`);
    this.selectCount = prepare(`SELECT count(*) FROM (SELECT 1 FROM ${log} WHERE ${IS_ENTRY} ${LIMIT})`);
    this.stamp = prepare(`SELECT stamp FROM ${log} WHERE seq = ? AND ${IS_ENTRY}`);
    this.stamps = prepare(`SELECT seq, stamp FROM ${log} WHERE seq BETWEEN ? AND ? AND ${IS_ENTRY}`);
    this.selectStampSum = prepare(
      `SELECT count(*), sum(stamp >> ${STAMP_SHIFT_BITS}) FROM ${log} WHERE seq BETWEEN ? AND ? AND ${IS_ENTRY}`,
    );
    const isNull = shape.key.map((index) => `${id(valueColumn(shape.columns[index]!))} IS NULL`).join(" OR ");
    this.selectNullKey = prepare(
      `SELECT 1 FROM ${log} WHERE seq BETWEEN ? AND ? AND ${IS_ENTRY} AND (${isNull}) LIMIT 1`,
    );
    const isSameRow = shape.key.map((index) => id(valueColumn(shape.columns[index]!))).map((key) =>
      `i.${key} IS l.${key}`
    );
    this.op = prepare(`SELECT op FROM ${log} WHERE seq = ? AND ${IS_ENTRY}`);
    this.selectRecentInsert = prepare(
      `SELECT 1 FROM ${log} AS l, ${log} AS i WHERE l.seq = ?1 AND i.seq BETWEEN ?1 - ${INSERT_LOOKBACK_ENTRIES} AND ?1
      AND i.op = ${OP_INSERT} AND ${isSameRow.join(" AND ")} LIMIT 1`,
    );
    this.deleteRange = prepare(`DELETE FROM ${log} WHERE seq BETWEEN ? AND ?`);
    this.deleteListed = prepare(`DELETE FROM ${log} WHERE seq IN (SELECT value FROM json_each(?))`);
    this.addBookmark = prepare(`INSERT INTO ${log}(seq, op, stamp) VALUES (?, 0, 0)`);
    const isNeeded = `stamp <> 0 AND EXISTS (SELECT 1 FROM ${log} WHERE seq = b.seq + 1 AND ${IS_ENTRY})`;
    this.removeBookmark = prepare(
      `DELETE FROM ${log} AS b WHERE seq >= ? AND seq < ? AND op = 0 AND NOT (${isNeeded})`,
    );
    this.deleteBeforeImages = prepare(
      `DELETE FROM ${log} WHERE seq IN (SELECT value - 1 FROM json_each(?)) AND NOT ${IS_ENTRY}`,
    );
    this.countRange = prepare(`SELECT count(*) FROM ${log} WHERE seq BETWEEN ? AND ? AND ${IS_ENTRY}`);
    this.selectWithdrawn = prepare(`SELECT seq FROM ${log} WHERE seq BETWEEN ? AND ? AND op >= ${OP_WITHDRAWN}`);
    this.markWithdrawn = prepare(`UPDATE ${log} SET op = ? WHERE seq = ?`);
    this.classifier = new UpdateClassifier(shape.columns, shape.key, shape.merge);
  }

  /**
   * Yields up to `limit` entries with `after` < seq ≤ `to`, in order. Entries are read in bounded chunks, so no
   * statement stays open if the caller stops early. An open statement would hold the connection in an old snapshot.
   */
  *read(after: number, to: number, limit: number, checkLarge?: LargeEntryCheck): Generator<Change> {
    for (const chunk of this.readChunks(after, to, limit, checkLarge)) {
      this.blobs?.fill(chunk, this);
      for (const entry of chunk) yield this.toChange(this.copies?.complete(entry, this.entries) ?? entry);
    }
  }

  /** Like `read`, but yields the entries as they are stored, and reads nothing from the table. */
  *readEntries(after: number, to: number): Generator<ClassifiedEntry> {
    for (const chunk of this.readChunks(after, to, Infinity)) yield* chunk;
  }

  private *readChunks(
    after: number,
    to: number,
    limit: number,
    checkLarge?: LargeEntryCheck,
  ): Generator<ClassifiedEntry[]> {
    let chunkRows = this.firstChunkRows;
    let beforeImage: StoredEntry | undefined;
    // The first entry's before-image may have the number `after`.
    const imagesPerEntry = this.shape.merge === undefined ? 0 : 1;
    for (let position = after - imagesPerEntry, remaining = limit; remaining > 0;) {
      const wanted = Math.min(chunkRows, remaining + imagesPerEntry);
      const { entries, isCut } = this.entries.readSome(position, to, wanted, checkLarge);
      if (entries.length === 0) return;
      let bytes = 0;
      for (const { values } of entries) bytes += estimateBytes(values);
      const rowsWithinTarget = Math.max(1, Math.floor(TARGET_CHUNK_BYTES * entries.length / (bytes + 1)));
      // With large rows, the caller fills a frame with one entry and calls again, so reading ahead would be wasted.
      this.firstChunkRows = Math.min(FIRST_CHUNK_ROWS, rowsWithinTarget);
      const chunk: ClassifiedEntry[] = [];
      for (const entry of entries) {
        if (entry.op === OP_BEFORE_IMAGE) beforeImage = entry;
        else if (entry.seq > after && remaining-- > 0) chunk.push(this.classify(entry, beforeImage));
      }
      yield chunk;
      if (entries.length < wanted && !isCut) return;
      position = entries.at(-1)!.seq;
      chunkRows = Math.min(MAX_CHUNK_ROWS, 4 * chunkRows, rowsWithinTarget);
    }
  }

  private classify(entry: StoredEntry, beforeImage: StoredEntry | undefined): ClassifiedEntry {
    if (entry.op !== OP_MERGED_UPDATE) return entry;
    const { seq, op, stamp, values } = entry;
    const before = beforeImage?.seq === seq - 1 ? beforeImage.values : undefined;
    return { seq, op, stamp, values, before, classification: this.classifier.classify(before, values) };
  }

  /** The indexes of the columns in which the larger of two concurrent values wins. */
  get maxColumns(): readonly number[] {
    return this.classifier.max;
  }

  /** Those of `maxColumns` in which concurrent changes add up. */
  get sumColumns(): readonly number[] {
    return this.classifier.sum;
  }

  /** Returns the value that a `--sum` column had before an entry. */
  readOldCount({ seq, op, before, values, classification }: ClassifiedEntry, column: number): Count {
    if (op === OP_UPDATE || op === OP_DELETE || classification?.kind === "new row") return "unknown";
    // Without a before-image, the entry is withdrawn or only repeats its row.
    if (op !== OP_INSERT) return toCount((before ?? values)[column]);
    const bookmark = seq - (this.readStoredOp(seq - 1) === OP_DELETE ? 2 : 1);
    const value = id(valueColumn(this.shape.columns[column]!));
    const query = `SELECT ${value} FROM ${id(logName(this.shape.table))} WHERE seq = ? AND op = 0`;
    const count = this.prepareOnce(query).get(BigInt(bookmark))?.[0];
    return typeof count === "bigint" || count === "absent" ? count : "unknown";
  }

  /** Turns a pending insert or whole-row update into a withdrawn update, which only displaces other rows. */
  withdraw(seq: number): void {
    this.markWithdrawn.run(BigInt(OP_WITHDRAWN), BigInt(seq));
  }

  /** Turns a pending patch or delete into a withdrawn patch, which has no effect. */
  withdrawPatch(seq: number): void {
    this.markWithdrawn.run(BigInt(OP_WITHDRAWN_PATCH), BigInt(seq));
  }

  /** Remembers that the entries after `after` repeat existing rows, and are not the application's writes. */
  markCorrections(after: number): void {
    for (const [seq, stamp] of this.stamps.all(BigInt(after + 1), BigInt(this.highest()))) {
      this.corrections.set(Number(seq), stamp as bigint);
    }
  }

  isCorrection({ seq, stamp }: StoredEntry): boolean {
    return this.corrections.get(seq) === stamp;
  }

  /** Returns true if an entry's column has the value of an SQL expression. */
  hasValue(seq: number, column: number, sql: string): boolean {
    const value = id(valueColumn(this.shape.columns[column]!));
    const query = `SELECT 1 FROM ${id(logName(this.shape.table))} WHERE seq = ? AND ${value} IS (${sql})`;
    return this.prepareOnce(query).get(BigInt(seq)) !== undefined;
  }

  /** Makes an unpublished patch leave columns alone, by copying their values to its before-image. */
  removeFromPatch(seq: number, columns: readonly number[]): void {
    const log = id(logName(this.shape.table));
    const names = columns.map((column) => id(valueColumn(this.shape.columns[column]!))).join(", ");
    this.prepareOnce(`UPDATE ${log} SET (${names}) = (SELECT ${names} FROM ${log} WHERE seq = ?1) WHERE seq = ?1 - 1`)
      .run(BigInt(seq));
  }

  private prepareOnce(sql: string): Statement {
    if (!this.columnStatements.has(sql)) this.columnStatements.set(sql, this.db.prepare(sql));
    return this.columnStatements.get(sql)!;
  }

  /** Returns the withdrawn entries between the lowest and the highest of `seqs`. */
  listWithdrawn(seqs: readonly number[]): number[] {
    const [lowest, highest] = [seqs.reduce((a, b) => Math.min(a, b)), seqs.reduce((a, b) => Math.max(a, b))];
    return this.selectWithdrawn.all(BigInt(lowest), BigInt(highest)).map(([seq]) => Number(seq));
  }

  /** Yields the key of every pending entry. Unlike `read`, this can be called inside a transaction. */
  *readKeys(): Generator<SqlValue[]> {
    for (let position = 0;;) {
      const { entries } = this.entries.readSome(position, Number.MAX_SAFE_INTEGER, FIRST_CHUNK_ROWS);
      if (entries.length === 0) return;
      for (const { values } of entries) yield this.shape.key.map((index) => values[index]!);
      position = entries.at(-1)!.seq;
    }
  }

  /**
   * Returns true if the rows may differ from these entries even though no newer entry is pending for them. This happens
   * in two cases. An entry that predates a column was backfilled, and another node may have written a different value.
   * Rows that share a key containing NULL are merged into one.
   */
  mayDifferFromRows(seqs: readonly number[]): boolean {
    const lowest = seqs.reduce((a, b) => Math.min(a, b), Infinity);
    if (lowest <= this.lastBackfilledSeq) return true;
    if (!this.shape.nullableKey || seqs.length === 0) return false;
    const highest = seqs.reduce((a, b) => Math.max(a, b), 0);
    return this.selectNullKey.get(BigInt(lowest), BigInt(highest)) !== undefined;
  }

  /** Returns the entry's operation, or undefined if the entry does not exist. */
  readOp(seq: number): Op | undefined {
    const op = this.readStoredOp(seq);
    return op !== undefined && op >= OP_MERGED_UPDATE ? OP_UPDATE : op as Op | undefined;
  }

  /** Like `readOp`, but distinguishes the kinds of update. */
  readStoredOp(seq: number): number | undefined {
    const row = this.op.get(BigInt(seq));
    return row === undefined ? undefined : Number(row[0]);
  }

  /**
   * Returns true if the entry's row was inserted shortly before it. Applications often update a new row immediately.
   */
  hasRecentInsert(seq: number): boolean {
    return this.selectRecentInsert.get(BigInt(seq)) !== undefined;
  }

  /** Returns the indexes of the columns that were added after the entry was logged. */
  columnsAddedAfter(seq: number): number[] {
    if (isCounted(this.shape)) return [];
    return [...this.shape.backfilledThrough].filter(([, to]) => seq <= to).map(([column]) => column);
  }

  /** Returns the highest sequence number assigned so far, or 0 if the log has never had an entry. */
  highest(): number {
    return Number(this.selectHighestSeq.get()![0] ?? 0);
  }

  /** Returns the sequence number of the oldest pending entry, or undefined if there is none. */
  lowest(): number | undefined {
    const row = this.selectOldestSeq.get();
    return row === undefined ? undefined : Number(row[0]);
  }

  /** Counts the pending entries, stopping at `limit`. */
  count(limit: number): number {
    return Number(this.selectCount.get(BigInt(limit))![0]);
  }

  /** Counts the entries among the rows with `after` < seq ≤ `to`, none of which may have been deleted yet. */
  countLogged(after: number, to: number): number {
    if (this.shape.merge === undefined) return to - after;
    return Number(this.countRange.get(BigInt(after + 1), BigInt(to))![0]);
  }

  /** Adds up the sizes of the values in the rows with `after` < seq ≤ `to`. It stops soon after `limit` bytes. */
  measureLogged(after: number, to: number, limit: number): number {
    const sizes = this.shape.columns.map((column) => `total(octet_length(${id(valueColumn(column))}))`);
    const query = this.prepareOnce(
      `SELECT ${sizes.join(", ")} FROM ${id(logName(this.shape.table))} WHERE seq > ? AND seq <= ?`,
    );
    let bytes = 0;
    for (let from = after; from < to && bytes < limit; from += MEASURED_ROWS) {
      for (const size of query.get(BigInt(from), BigInt(Math.min(to, from + MEASURED_ROWS)))!) bytes += Number(size);
    }
    return bytes;
  }

  /** Returns the entry's stamp, or undefined if the entry does not exist. */
  readStamp(seq: number): bigint | undefined {
    return this.stamp.get(BigInt(seq))?.[0] as bigint | undefined;
  }

  /**
   * Returns the sequence numbers in `seqs` whose entries are still pending. The stamp must match too, because a
   * database file that was restored from an older copy reuses sequence numbers.
   */
  filterPending(seqs: readonly number[], stamps: readonly bigint[]): readonly number[] {
    if (this.isRunPending(seqs, stamps)) return seqs;
    const storedStamps = new Map<number, bigint>();
    for (const [from, to] of groupIntoRuns(seqs.toSorted((a, b) => a - b), MAX_LOOKUP_GAP)) {
      for (const [seq, stamp] of this.stamps.all(BigInt(from), BigInt(to))) {
        storedStamps.set(Number(seq), stamp as bigint);
      }
    }
    return seqs.filter((seq, index) => isSameStamp(storedStamps.get(seq), stamps[index]!));
  }

  /**
   * Returns true if `seqs` is an ascending run of all entries in its range, and all of its entries are pending. Comparing the sum of the
   * stamps takes a fifth of the time of reading them. Stamps are random, so the chance of a false match is 1 in 10^13.
   */
  private isRunPending(seqs: readonly number[], stamps: readonly bigint[]): boolean {
    const [first, last] = [seqs[0], seqs.at(-1)];
    if (first === undefined || last === undefined || seqs.length > MAX_SUMMED_STAMPS) return false;
    const maxStep = this.shape.merge === undefined ? 1 : 2;
    if (seqs.some((seq, i) => i > 0 && (seq <= seqs[i - 1]! || seq > seqs[i - 1]! + maxStep))) return false;
    const [count, sum] = this.selectStampSum.get(BigInt(first), BigInt(last))!;
    if (Number(count) !== seqs.length) return false;
    let expected = 0n;
    for (const stamp of stamps) expected += stamp >> STAMP_SHIFT_BITS;
    return sum === expected;
  }

  /** Deletes acknowledged entries, using one statement per consecutive run, and leaves a bookmark if necessary. */
  delete(seqs: readonly number[]): void {
    const sorted = seqs.toSorted((a, b) => a - b);
    const newest = sorted.at(-1);
    if (newest === undefined) return;
    for (const seq of this.corrections.size > 0 ? seqs : []) this.corrections.delete(seq);
    if (this.shape.merge === undefined) this.deleteRuns(sorted);
    else this.deleteWithBeforeImages(sorted);
    if (this.highest() < newest) this.addBookmark.run(BigInt(newest));
    if (newest <= this.bookmark) return;
    // The first call also removes the bookmark that an earlier instance left.
    this.removeBookmark.run(BigInt(this.bookmark), BigInt(newest));
    this.bookmark = newest;
  }

  /** Returns the first number of each run. */
  private deleteRuns(sorted: readonly number[]): number[] {
    const runs = groupIntoRuns(sorted);
    if (runs.length > 1 && runs.length * MIN_AVERAGE_RUN_LENGTH > sorted.length) {
      this.deleteListed.run(JSON.stringify(sorted));
    } else for (const [from, to] of runs) this.deleteRange.run(BigInt(from), BigInt(to));
    return runs.map(([from]) => from);
  }

  private deleteWithBeforeImages(sorted: readonly number[]): void {
    const [first, last] = [sorted[0]!, sorted.at(-1)!];
    // Usually the range contains no other entry, so that one statement deletes the entries and their before-images.
    const isConsecutive = sorted.every((seq, index) => seq === first + index);
    const isWholeRange = isConsecutive || (last - first < 2 * sorted.length &&
      Number(this.countRange.get(BigInt(first), BigInt(last))![0]) === sorted.length);
    if (isWholeRange) this.deleteRange.run(BigInt(first), BigInt(last));
    this.deleteBeforeImages.run(JSON.stringify(isWholeRange ? [first] : this.deleteRuns(sorted)));
  }

  private toChange(entry: ClassifiedEntry): Change {
    if (entry.op < OP_DELETE) return entry as Change;
    const { op, seq, stamp, values, classification } = entry;
    if (op === OP_DELETE) return { op, seq, stamp, values: this.shape.key.map((index) => values[index]!) };
    if (op === OP_WITHDRAWN) return { op: OP_UPDATE, seq, stamp, values, isWithdrawn: true };
    if (op === OP_WITHDRAWN_PATCH) {
      return { op: OP_UPDATE, seq, stamp, values, patch: KEEP.repeat(values.length), isWithdrawn: true };
    }
    if (classification?.kind === "patch") return { op: OP_UPDATE, seq, stamp, values, patch: classification.patch };
    return { op: OP_UPDATE, seq, stamp, values };
  }
}

/** Groups sorted numbers into [first, last] ranges in which adjacent numbers differ by at most `maxGap`. */
function groupIntoRuns(seqs: readonly number[], maxGap = 1): [number, number][] {
  const runs: [number, number][] = [];
  for (const seq of seqs) {
    const run = runs.at(-1);
    if (run !== undefined && run[1] >= seq - maxGap) run[1] = seq;
    else runs.push([seq, seq]);
  }
  return runs;
}

/** Lists the tables that have a change log, including tables that have been dropped. */
export function listLoggedTables(db: Database): string[] {
  const names = db.prepare("SELECT name FROM main.sqlite_schema WHERE type = 'table'").all().map(([name]) =>
    String(name)
  );
  return names.map(parseLogName).filter((table) => table !== undefined);
}

/** Counts the entries that have not yet been read back from the stream. Tables without such entries are omitted. */
export function countPending(db: Database): { table: string; entries: number }[] {
  return listLoggedTables(db).map((table) => {
    const count = db.prepare(`SELECT count(*) FROM ${id(logName(table))} WHERE ${IS_ENTRY}`);
    return { table, entries: Number(count.get()![0]) };
  }).filter(({ entries }) => entries > 0);
}

const DISCARDS_KEY = "discards";

/** Returns a number that changes whenever a rewind deletes entries, which must not be mistaken for their publication. */
function readDiscardCount(db: Database): number {
  return Number(readMetadata(db, DISCARDS_KEY) ?? 0);
}

export function countDiscard(db: Database): void {
  writeMetadata(db, DISCARDS_KEY, String(readDiscardCount(db) + 1));
}

/** Identifies the entries that were pending at one point in time by the end of each change log. */
export interface PendingMarks {
  /** The schema version to which the table names refer. */
  version: number;
  /** Maps each table that had pending entries to its newest sequence number. */
  ends: ReadonlyMap<string, bigint>;
  /** See `readDiscardCount`. */
  readonly discards: number;
}

/**
 * Records the current end of every change log.
 * @param version The schema version of the database that `countTablesStillPending` will check, if that is a different
 * file.
 */
export function readPendingMarks(db: Database, version: number = schemaVersion(db)): PendingMarks {
  const ends = new Map<string, bigint>();
  for (const table of listLoggedTables(db)) {
    const log = id(logName(table));
    const newest = db.prepare(`SELECT seq FROM ${log} WHERE ${IS_ENTRY} ORDER BY seq DESC LIMIT 1`).get();
    if (newest !== undefined) ends.set(table, newest[0] as bigint);
  }
  return { version, ends, discards: readDiscardCount(db) };
}

/**
 * Counts the tables that still contain a marked entry, and updates `marks`. Sequence numbers only increase, so it is
 * enough to compare the first entry of each log with its mark.
 *
 * A mark is moved to the current end of its log in two cases: after a schema change, because tables may have swapped
 * names, and after the file was restored from an older copy, because sequence numbers are then reused. A moved mark may
 * include a few newer entries, but it never misses one.
 * @throws MarmotError if a rewind has discarded entries since the marks were read
 */
export function countTablesStillPending(db: Database, marks: PendingMarks): number {
  return transaction(db, "DEFERRED", () => {
    if (readDiscardCount(db) !== marks.discards) {
      const cause = "the node lost the write lease and discarded them. Run `marmot conflicts` to list them";
      throw new MarmotError(`Cannot wait for the pending changes of ${db.path}: ${cause}.`, EXIT.failure);
    }
    const version = schemaVersion(db);
    if (version !== marks.version) Object.assign(marks, readPendingMarks(db, version));
    const ends = new Map<string, bigint>();
    let tables = 0;
    for (const [table, marked] of marks.ends) {
      const log = id(logName(table));
      const oldest = `SELECT seq FROM ${log} WHERE ${IS_ENTRY} ORDER BY seq LIMIT 1`;
      const [first, last] = db.prepare(`SELECT (${oldest}), (SELECT max(seq) FROM ${log})`).get() as (bigint | null)[];
      const end = (last ?? 0n) < marked ? last ?? 0n : marked;
      ends.set(table, end);
      if (first !== null && first! <= end) tables++;
    }
    marks.ends = ends;
    return tables;
  });
}

/** Empties every change log and clears the record of which entries were backfilled. */
export function clearChangeLogs(db: Database): void {
  for (const table of listLoggedTables(db)) db.exec(`DELETE FROM ${id(logName(table))}`);
  db.exec(`UPDATE ${COLUMNS_TABLE} SET filled_to = NULL`);
  clearInitialEntries(db);
  deleteAccounts(db);
}

/** Deletes a table's entries up to `seq`. Emptying a table is many times faster than deleting most of its rows. */
export function deleteEntriesThrough(db: Database, table: string, seq: number): void {
  const log = `main.${id(logName(table))}`;
  db.exec(`CREATE TEMP TABLE marmot_newer AS SELECT * FROM ${log} WHERE seq > ${seq};
    DELETE FROM ${log};
    INSERT INTO ${log}(seq, op, stamp) VALUES (${seq}, 0, 0);
    INSERT INTO ${log} SELECT * FROM temp.marmot_newer;
    DROP TABLE temp.marmot_newer`);
  forgetStreamValues(db, table);
}
