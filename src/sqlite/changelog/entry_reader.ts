/**
 * Reads change log entries, preserving the exact bytes of every value.
 *
 * On Deno, reading text as bytes costs 1 µs per value, a third of all capture work. Text is therefore read as a driver
 * string together with its length in bytes. A string whose UTF-8 length differs was truncated at a NUL, and a string
 * that contains U+FFFD may not have been valid UTF-8. In both cases the entry is read again as bytes.
 *
 * An entry with a large value is read alone, so that a backlog of them needs no more memory than one. An update shares
 * its unchanged large values with its before-image.
 */
import { SqlText, type SqlValue } from "../../wire/change.ts";
import type { Database, Row, Statement } from "../../core/database_interface.ts";
import { sum } from "../../core/numbers.ts";
import { LARGE_BUFFER_BYTES, makeRoomForBuffer } from "../../runtime/buffer_collector.ts";
import { PREFIX } from "../catalog/introspect.ts";
import { LazyStatement } from "../driver/lazy_statement.ts";
import { LIMIT } from "../driver/quote.ts";
import { exactColumns, readExact, type TextEncoding } from "../driver/values.ts";
import { OP_BEFORE_IMAGE } from "./update_classifier.ts";

/** The index of the first value in a result row, after seq, op and stamp. */
const FIRST_VALUE_INDEX = 3;
/** ASCII strings up to this length are copied into a shared buffer. Longer strings go through TextEncoder. */
const MAX_POOLED_TEXT_LENGTH = 64;
const POOL_BYTES = 16 * 1024;
/** Wider tables are read as bytes, because a result has at most 2,000 columns and each string needs two. */
const MAX_STRING_COLUMNS = 900;
const REPLACEMENT_CHARACTER = "\ufffd";
/** Takes the sequence number of an entry with a large value, which the query then skips. */
const SKIP_FUNCTION = `${PREFIX}skip_entry`;
const SKIP_OPTIONS = { varargs: true, deterministic: false };

const encoder = new TextEncoder();

/** An entry or a before-image as stored in the change log, with a value for every column. */
export interface StoredEntry {
  readonly seq: number;
  readonly op: number;
  readonly stamp: bigint;
  readonly values: SqlValue[];
}

/** Is called before an entry or a before-image with a large value is loaded, and may throw to prevent that. */
export type LargeEntryCheck = (seq: number, bytes: number) => void;

export class EntryReader {
  private readonly asBytes: Statement;
  private readonly oneAsBytes: Statement;
  private readonly selectSizes: Statement;
  private asStrings: Statement;
  /** The columns in which text has been seen. The query must also select their byte lengths. */
  private readonly textColumns = new Set<number>();
  /** The number of text columns whose length the current `asStrings` statement selects. */
  private selectedLengthCount = 0;
  /** For each column, the index of its length in the result row, or 0 if the length is not selected. */
  private lengthIndexes: readonly number[] = [];
  /** Allocated on first use, because most tables go unchanged for long periods. */
  private pool = new Uint8Array(0);
  private poolOffset = 0;

  /**
   * @param log The quoted name of the change log table.
   * @param columns SQL expressions for its value columns.
   * @param affinities As in TableShape. They only make reading faster.
   */
  constructor(
    private readonly db: Database,
    private readonly log: string,
    private readonly columns: readonly string[],
    private readonly encoding: TextEncoding,
    private readonly affinities: readonly string[] = [],
  ) {
    this.asBytes = new LazyStatement(db, () => this.buildQuery(exactColumns(columns)));
    this.oneAsBytes = new LazyStatement(db, () => this.buildEntryQuery(columns));
    const sizes = () => columns.map((value) => `octet_length(${value})`).join();
    this.selectSizes = new LazyStatement(db, () => `SELECT ${sizes()} FROM ${log} AS l WHERE seq = ?`);
    this.asStrings = this.prepareStringQuery();
  }

  /** Returns the first `limit` entries and before-images with `after` < seq ≤ `to`, in order. */
  read(after: number, to: number, limit: number): StoredEntry[] {
    const { entries, isCut } = this.readSome(after, to, limit);
    if (!isCut || entries.length >= limit) return entries.slice(0, limit);
    return [...entries, ...this.read(entries.at(-1)!.seq, to, limit - entries.length)];
  }

  /**
   * Like `read`, but stops before an entry with a large value, or after it if it is the first. `isCut` is true then. A
   * large before-image comes with an update that shares a large value, even beyond the limit.
   */
  readSome(
    after: number,
    to: number,
    limit: number,
    checkLarge?: LargeEntryCheck,
  ): { readonly entries: StoredEntry[]; readonly isCut: boolean } {
    let large = Infinity;
    this.db.function(SKIP_FUNCTION, SKIP_OPTIONS, (seq) => {
      large = Math.min(large, Number(seq));
      return 0n;
    });
    const small = this.readSmall(after, to, limit);
    if (large === Infinity) return { entries: small, isCut: false };
    const entries = small.filter(({ seq }) => seq < large);
    if (entries.length > 0) return { entries, isCut: true };
    return { entries: this.readLarge(large, to, checkLarge), isCut: true };
  }

  private readLarge(seq: number, to: number, checkLarge: LargeEntryCheck | undefined): StoredEntry[] {
    const prepareToLoad = (seq: number) => {
      const sizes = this.selectSizes.get(BigInt(seq))!.map(Number);
      checkLarge?.(seq, sum(sizes));
      makeRoomForBuffer(sum(sizes));
      return sizes;
    };
    const isShared = prepareToLoad(seq)
      .map((bytes, column) => bytes >= LARGE_BUFFER_BYTES && seq < to && this.isUnchangedAfter(seq, column));
    const first = this.readAsBytes(seq);
    if (!isShared.includes(true)) return [first];
    prepareToLoad(seq + 1);
    const query = this.buildEntryQuery(this.columns.map((value, column) => isShared[column] ? "NULL" : value));
    const update = this.decodeByteRow(this.db.prepare(query).get(BigInt(seq + 1))!);
    const values = update.values.map((value, column) => isShared[column] ? first.values[column]! : value);
    return [first, { ...update, values }];
  }

  /** Returns true if `seq` is a before-image, and its update has the same bytes in a column. */
  private isUnchangedAfter(seq: number, column: number): boolean {
    const [{ log }, value] = [this, this.columns[column]!];
    const before = `SELECT ${value} AS old FROM ${log} AS l WHERE seq = ?1 AND op = ${OP_BEFORE_IMAGE}`;
    const query = `SELECT 1 FROM (${before}) AS b, ${log} AS l
      WHERE l.seq = ?1 + 1 AND l.op > 0 AND b.old = ${value} COLLATE BINARY`;
    return this.db.prepare(query).get(BigInt(seq)) !== undefined;
  }

  private buildEntryQuery(columns: readonly string[]): string {
    return `SELECT seq, op, stamp, ${exactColumns(columns)} FROM ${this.log} AS l WHERE seq = ?`;
  }

  private readSmall(after: number, to: number, limit: number): StoredEntry[] {
    const range = [BigInt(after), BigInt(to), BigInt(limit)] as const;
    const isWide = this.columns.length > MAX_STRING_COLUMNS;
    if (isWide || this.encoding !== "UTF-8") return this.asBytes.all(...range).map((row) => this.decodeByteRow(row));
    for (;;) {
      // Checked before the query, because a lock may have interrupted an earlier read that found a new text column.
      if (this.textColumns.size > this.selectedLengthCount) this.asStrings = this.prepareStringQuery();
      const entries = this.asStrings.all(...range).map((row) => this.decodeStringRow(row));
      if (this.textColumns.size === this.selectedLengthCount) return entries;
    }
  }

  private prepareStringQuery(): Statement {
    const textColumns = [...this.textColumns];
    this.selectedLengthCount = textColumns.length;
    this.lengthIndexes = this.columns.map((_, column) => {
      const index = textColumns.indexOf(column);
      return index < 0 ? 0 : FIRST_VALUE_INDEX + this.columns.length + index;
    });
    const lengths = textColumns.map((column) => `octet_length(${this.columns[column]!})`);
    return new LazyStatement(this.db, () => this.buildQuery([...this.columns, ...lengths].join(", ")));
  }

  private buildQuery(values: string): string {
    // SQLite finds a length without loading the value. Unlike OR, a list does not count against the expression's depth.
    const hasLargeValue = `1 IN (${this.columns.map((_, column) => this.buildLargeTest(column))})`;
    return `SELECT seq, op, stamp, ${values} FROM ${this.log} AS l WHERE seq > ? AND seq <= ? AND op <> 0
      AND CASE WHEN op <> 0 AND ${hasLargeValue} THEN ${SKIP_FUNCTION}(seq) ELSE 1 END ORDER BY seq ${LIMIT}`;
  }

  /** To measure a REAL, SQLite converts it to text, which takes much longer than checking its type. */
  private buildLargeTest(column: number): string {
    const value = this.columns[column]!;
    const isLarge = `octet_length(${value}) >= ${LARGE_BUFFER_BYTES}`;
    return this.affinities[column]?.endsWith("R")
      ? `CASE WHEN typeof(${value}) <> 'real' THEN ${isLarge} END`
      : isLarge;
  }

  private decodeStringRow(row: Row): StoredEntry {
    const count = this.columns.length;
    const values = new Array<SqlValue>(count);
    for (let column = 0; column < count; column++) {
      const value = row[FIRST_VALUE_INDEX + column]!;
      if (typeof value !== "string") {
        values[column] = value;
        continue;
      }
      const length = this.lengthIndexes[column]!;
      const bytes = length === 0 ? undefined : this.encodeText(value, Number(row[length]));
      if (length === 0) this.textColumns.add(column);
      else if (bytes === undefined) return this.readAsBytes(Number(row[0]));
      if (bytes !== undefined) values[column] = new SqlText(bytes);
    }
    return toEntry(row, values);
  }

  private readAsBytes(seq: number): StoredEntry {
    const [row] = this.oneAsBytes.all(BigInt(seq));
    return this.decodeByteRow(row!);
  }

  private decodeByteRow(row: Row): StoredEntry {
    return toEntry(row, readExact(row, FIRST_VALUE_INDEX, this.columns.length, this.encoding));
  }

  /** Encodes a string as UTF-8. Returns undefined if the result may differ from the stored bytes. */
  private encodeText(text: string, length: number): Uint8Array | undefined {
    if (text.length <= MAX_POOLED_TEXT_LENGTH && text.length === length) {
      const ascii = this.encodeAscii(text);
      if (ascii !== undefined) return ascii;
    }
    // Bun does not truncate at a NUL. It rereads anyway, so that simulations run the same statements on both runtimes.
    if (text.includes(REPLACEMENT_CHARACTER) || text.includes("\0") || !text.isWellFormed()) return undefined;
    const bytes = encoder.encode(text);
    return bytes.length === length ? bytes : undefined;
  }

  private encodeAscii(text: string): Uint8Array | undefined {
    if (this.poolOffset + text.length >= this.pool.length) {
      this.pool = new Uint8Array(POOL_BYTES);
      this.poolOffset = 0;
    }
    const start = this.poolOffset;
    for (let i = 0; i < text.length; i++) {
      const code = text.charCodeAt(i);
      if (code > 0x7f || code === 0) return undefined;
      this.pool[start + i] = code;
    }
    this.poolOffset = start + text.length;
    return new Uint8Array(this.pool.buffer, start, text.length);
  }
}

function toEntry(row: Row, values: SqlValue[]): StoredEntry {
  return { seq: Number(row[0]), op: Number(row[1]), stamp: row[2] as bigint, values };
}
