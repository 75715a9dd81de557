/** Reads and clears one table's change log. */
import { bytesOf, type Change, type Op, OP_DELETE, OP_INSERT, type TableShape } from "../../wire/change.ts";
import type { Database, Statement } from "../../core/database_interface.ts";
import { transaction } from "../driver/connection.ts";
import { type AroundSnapshot, EntryReader, type StoredEntry } from "./entry_reader.ts";
import { LazyStatement } from "../driver/lazy_statement.ts";
import { COLUMNS } from "../catalog/internal_tables.ts";
import { id, LIMIT } from "../driver/quote.ts";
import { schemaVersion } from "../catalog/introspect.ts";
import type { StreamedBlobs } from "./streamed_blobs.ts";
import { logName, tableOfLog, valueColumn } from "./triggers.ts";
import type { TextEncoding } from "../driver/values.ts";

/** Entries read at once: few at first, fewer where the last ones were large, then as many as hold about that many bytes */
const FIRST_CHUNK_ROWS = 16;
const CHUNK_ROWS = 512;
const CHUNK_BYTES = 512 * 1024;
/** Runs of fewer neighbours than this, on average, are deleted by one list rather than one by one. */
const LEAST_RUN = 4;
/** Stamps are compared by a sum, without their lowest bits, so that it holds that of so many. */
const STAMP_SHIFT = 20n;
const SUMMED = 2 ** 19;
/** How many entries back the insert of a row is looked for */
const INSERTED_BEFORE = 1_000;
/** Entries that are no further apart are looked up together. */
const NEAR = 16;

export interface LogShape extends TableShape {
  readonly collations: readonly string[];
  /** index of a column → the last of the entries that were made before the table had it */
  readonly filled: ReadonlyMap<number, number>;
  /** the key may hold NULL: rows that share one are one row in the cluster */
  readonly nullableKey: boolean;
}

/**
 * Numbers of entries only grow: SQLite gives a new one the highest that is there plus one, so the newest entry stays when
 * it is acknowledged, emptied, until there is a newer one. It is a bookmark then, and no entry: its op is 0.
 */
export const IS_ENTRY = "op > 0";

export class ChangeLog {
  private readonly entries: EntryReader;
  private readonly highestSeq: Statement;
  private readonly oldest: Statement;
  private readonly some: Statement;
  private readonly stamp: Statement;
  private readonly stamps: Statement;
  private readonly stampSum: Statement;
  private readonly nullKeys: Statement;
  private readonly op: Statement;
  private readonly inserted: Statement;
  private readonly deleteRange: Statement;
  private readonly deleteListed: Statement;
  private readonly addBookmark: Statement;
  private readonly removeBookmark: Statement;
  /** entries up to here were made before the table had all of its columns */
  private readonly filledTo: number;
  private firstChunk = FIRST_CHUNK_ROWS;
  /** the newest entry that was deleted here */
  private bookmark = 0;

  constructor(db: Database, readonly shape: LogShape, encoding: TextEncoding, private readonly blobs?: StreamedBlobs) {
    this.filledTo = Math.max(0, ...shape.filled.values());
    const log = id(logName(shape.table));
    const prepare = (sql: string) => new LazyStatement(db, () => sql);
    this.entries = new EntryReader(db, log, shape.columns.map((column) => `l.${id(valueColumn(column))}`), encoding);
    this.highestSeq = prepare(`SELECT max(seq) FROM ${log}`);
    this.oldest = prepare(`SELECT seq FROM ${log} WHERE ${IS_ENTRY} ORDER BY seq LIMIT 1`);
    this.some = prepare(`SELECT count(*) FROM (SELECT 1 FROM ${log} WHERE ${IS_ENTRY} ${LIMIT})`);
    this.stamp = prepare(`SELECT stamp FROM ${log} WHERE seq = ? AND ${IS_ENTRY}`);
    this.stamps = prepare(`SELECT seq, stamp FROM ${log} WHERE seq BETWEEN ? AND ? AND ${IS_ENTRY}`);
    this.stampSum = prepare(
      `SELECT count(*), sum(stamp >> ${STAMP_SHIFT}) FROM ${log} WHERE seq BETWEEN ? AND ? AND ${IS_ENTRY}`,
    );
    const isNull = shape.key.map((place) => `${id(valueColumn(shape.columns[place]!))} IS NULL`).join(" OR ");
    this.nullKeys = prepare(`SELECT 1 FROM ${log} WHERE seq BETWEEN ? AND ? AND ${IS_ENTRY} AND (${isNull}) LIMIT 1`);
    const isSameRow = shape.key.map((place) => id(valueColumn(shape.columns[place]!))).map((key) =>
      `i.${key} IS l.${key}`
    );
    this.op = prepare(`SELECT op FROM ${log} WHERE seq = ? AND ${IS_ENTRY}`);
    this.inserted = prepare(
      `SELECT 1 FROM ${log} AS l, ${log} AS i WHERE l.seq = ?1 AND i.seq BETWEEN ?1 - ${INSERTED_BEFORE} AND ?1
      AND i.op = ${OP_INSERT} AND ${isSameRow.join(" AND ")} LIMIT 1`,
    );
    this.deleteRange = prepare(`DELETE FROM ${log} WHERE seq BETWEEN ? AND ?`);
    this.deleteListed = prepare(`DELETE FROM ${log} WHERE seq IN (SELECT value FROM json_each(?))`);
    this.addBookmark = prepare(`INSERT INTO ${log}(seq, op, stamp) VALUES (?, 0, 0)`);
    this.removeBookmark = prepare(`DELETE FROM ${log} WHERE seq = ? AND op = 0`);
  }

  /**
   * Entries with `after` < seq ≤ `to`, at most `limit`, in order. Read in chunks of bounded size, and no statement is
   * left open when the reader stops early: that would hold the connection in an old snapshot.
   * @param around called for each snapshot: a chunk is one
   */
  *read(
    after: number,
    to: number,
    limit: number,
    around: AroundSnapshot = (snapshot) => snapshot(),
  ): Generator<Change> {
    let chunk = this.firstChunk;
    for (let at = after, left = limit; left > 0;) {
      const wanted = Math.min(chunk, left);
      const entries = this.entries.read(at, to, wanted, around);
      if (entries.length === 0) return;
      let bytes = 0;
      for (const { values } of entries) bytes += bytesOf(values);
      const fitting = Math.max(1, Math.floor(CHUNK_BYTES * entries.length / (bytes + 1)));
      // of large rows a reader takes one, which fills its frame, and comes again
      this.firstChunk = Math.min(FIRST_CHUNK_ROWS, fitting);
      for (const entry of entries) {
        this.blobs?.fill(entry, this, around);
        yield this.change(entry);
      }
      if (entries.length < wanted) return;
      at = entries.at(-1)!.seq;
      left -= entries.length;
      chunk = Math.min(CHUNK_ROWS, 4 * chunk, fitting);
    }
  }

  /**
   * May the rows of these entries be others than the entries say, although nothing newer is pending about them? An entry that
   * is older than a column was given its value since, and others may have said another one; and rows that share a key with
   * NULL in it are made one.
   */
  mayDiffer(seqs: readonly number[]): boolean {
    const lowest = seqs.reduce((a, b) => Math.min(a, b), Infinity);
    if (lowest <= this.filledTo) return true;
    if (!this.shape.nullableKey || seqs.length === 0) return false;
    const highest = seqs.reduce((a, b) => Math.max(a, b), 0);
    return this.nullKeys.get(BigInt(lowest), BigInt(highest)) !== undefined;
  }

  /** What the entry says has been done; undefined when there is no such entry. */
  opOf(seq: number): Op | undefined {
    const row = this.op.get(BigInt(seq));
    return row === undefined ? undefined : Number(row[0]) as Op;
  }

  /** Was the entry's row inserted shortly before it? Applications often change a new row at once. */
  hasInserted(seq: number): boolean {
    return this.inserted.get(BigInt(seq)) !== undefined;
  }

  /** Indexes of the columns that the table did not have yet when the entry was made. */
  madeWithout(seq: number): number[] {
    return [...this.shape.filled].filter(([, to]) => seq <= to).map(([column]) => column);
  }

  /** The newest number that was given; 0 when there was none. */
  highest(): number {
    return Number(this.highestSeq.get()![0] ?? 0);
  }

  /** The oldest entry that is pending; undefined when none is. */
  lowest(): number | undefined {
    const row = this.oldest.get();
    return row === undefined ? undefined : Number(row[0]);
  }

  /** how many entries there are; not more than `limit` are counted */
  count(limit: number): number {
    return Number(this.some.get(BigInt(limit))![0]);
  }

  /** undefined when there is no such entry */
  stampOf(seq: number): bigint | undefined {
    return this.stamp.get(BigInt(seq))?.[0] as bigint | undefined;
  }

  /**
   * Those of the entries that are pending here. A number alone tells nothing, since files go back in time: the stamp must be
   * the same.
   */
  find(seqs: readonly number[], stamps: readonly bigint[]): readonly number[] {
    if (this.hasAll(seqs, stamps)) return seqs;
    const there = new Map<number, bigint>();
    for (const [from, to] of runsOf(seqs.toSorted((a, b) => a - b), NEAR)) {
      for (const [seq, stamp] of this.stamps.all(BigInt(from), BigInt(to))) there.set(Number(seq), stamp as bigint);
    }
    return seqs.filter((seq, place) => there.get(seq) === stamps[place]);
  }

  /**
   * Are neighbours, in their order, all pending here? It takes a fifth of the time that reading them does. Stamps are random:
   * others have the same sum once in 10^13 times.
   */
  private hasAll(seqs: readonly number[], stamps: readonly bigint[]): boolean {
    const [first, last] = [seqs[0], seqs.at(-1)];
    if (first === undefined || last === undefined || seqs.length > SUMMED) return false;
    if (last - first !== seqs.length - 1 || seqs.some((seq, place) => seq !== first + place)) return false;
    const [count, sum] = this.stampSum.get(BigInt(first), BigInt(last))!;
    if (Number(count) !== seqs.length) return false;
    let expected = 0n;
    for (const stamp of stamps) expected += stamp >> STAMP_SHIFT;
    return sum === expected;
  }

  /** Deletes entries that were acknowledged; neighbours go in one statement. */
  delete(seqs: readonly number[]): void {
    const sorted = seqs.toSorted((a, b) => a - b);
    const newest = sorted.at(-1);
    if (newest === undefined) return;
    const runs = runsOf(sorted);
    if (runs.length > 1 && runs.length * LEAST_RUN > seqs.length) this.deleteListed.run(JSON.stringify(seqs));
    else for (const [from, to] of runs) this.deleteRange.run(BigInt(from), BigInt(to));
    if (this.highest() < newest) this.addBookmark.run(BigInt(newest));
    if (newest <= this.bookmark) return;
    this.removeBookmark.run(BigInt(this.bookmark));
    this.bookmark = newest;
  }

  private change(entry: StoredEntry): Change {
    if (entry.op !== OP_DELETE) return entry;
    return { ...entry, values: this.shape.key.map((place) => entry.values[place]!) };
  }
}

/** First and last of the numbers that follow each other, at most so far apart, of sorted ones. */
function runsOf(seqs: readonly number[], apart = 1): [number, number][] {
  const runs: [number, number][] = [];
  for (const seq of seqs) {
    const run = runs.at(-1);
    if (run !== undefined && run[1] >= seq - apart) run[1] = seq;
    else runs.push([seq, seq]);
  }
  return runs;
}

/** terms of one compound SELECT; SQLite's own limit is 500 */
const COMPOUND_TERMS = 200;

/**
 * Queries that tell the highest seq of many logs at once, as rows [index into names, seq or NULL].
 * @param tables key to give back, and table name
 */
export function headQueries(
  db: Database,
  tables: readonly [string, string][],
): { query: Statement; names: string[] }[] {
  const queries: { query: Statement; names: string[] }[] = [];
  for (let from = 0; from < tables.length; from += COMPOUND_TERMS) {
    const some = tables.slice(from, from + COMPOUND_TERMS);
    const sql = some.map(([, table], place) => `SELECT ${place}, max(seq) FROM ${id(logName(table))}`).join(
      " UNION ALL ",
    );
    queries.push({ query: db.prepare(sql), names: some.map(([name]) => name) });
  }
  return queries;
}

/** Tables that have a change log, dropped ones included. */
export function loggedTables(db: Database): string[] {
  const names = db.prepare("SELECT name FROM main.sqlite_schema WHERE type = 'table'").all().map(([name]) =>
    String(name)
  );
  return names.map(tableOfLog).filter((table) => table !== undefined);
}

/** Entries that have not come back through the stream, for each table that has some. */
export function countPending(db: Database): { table: string; entries: number }[] {
  return loggedTables(db).map((table) => {
    const count = db.prepare(`SELECT count(*) FROM ${id(logName(table))} WHERE ${IS_ENTRY}`);
    return { table, entries: Number(count.get()![0]) };
  }).filter(({ entries }) => entries > 0);
}

/** The entries that all change logs had at one moment, by where each log ended. */
export interface PendingMarks {
  /** of the schema in which the tables have these names */
  version: number;
  /** table → its newest entry, of those that had some */
  ends: ReadonlyMap<string, bigint>;
}

/** @param version of the schema where `stillPending` will look, if that is another file */
export function pendingMarks(db: Database, version: number = schemaVersion(db)): PendingMarks {
  const ends = new Map<string, bigint>();
  for (const table of loggedTables(db)) {
    const log = id(logName(table));
    const newest = db.prepare(`SELECT seq FROM ${log} WHERE ${IS_ENTRY} ORDER BY seq DESC LIMIT 1`).get();
    if (newest !== undefined) ends.set(table, newest[0] as bigint);
  }
  return { version, ends };
}

/**
 * How many tables still hold one of the marked entries. The ends of a log tell, however long it is: numbers only grow, so
 * whatever is not above the mark was there. Two things move a mark to the end that the log has now, which takes in a few newer
 * entries and misses none: another schema, since tables may have taken each other's names, and a file that was put back, where
 * numbers are given a second time.
 */
export function stillPending(db: Database, marks: PendingMarks): number {
  return transaction(db, "DEFERRED", () => {
    const version = schemaVersion(db);
    if (version !== marks.version) Object.assign(marks, pendingMarks(db, version));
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

export function dropEntries(db: Database): void {
  for (const table of loggedTables(db)) db.exec(`DELETE FROM ${id(logName(table))}`);
  db.exec(`UPDATE ${COLUMNS} SET filled_to = NULL`);
}
