/**
 * Reads change log entries, preserving the exact bytes of every value.
 *
 * On Deno, reading text as bytes costs 1 µs per value, a third of all capture work. Text is therefore read as a driver
 * string together with its length in bytes. A string whose UTF-8 length differs was truncated at a NUL, and a string
 * that contains U+FFFD may not have been valid UTF-8. In both cases the entry is read again as bytes.
 */
import { type Op, SqlText, type SqlValue } from "../../wire/change.ts";
import type { Database, Row, Statement } from "../../core/database_interface.ts";
import { LazyStatement } from "../driver/lazy_statement.ts";
import { LIMIT } from "../driver/quote.ts";
import { exactColumns, readExact, type TextEncoding } from "../driver/values.ts";

/** The index of the first value in a result row, after seq, op and stamp. */
const FIRST_VALUE = 3;
/** ASCII strings up to this length are copied into a shared buffer. Longer strings go through TextEncoder. */
const SHORT_TEXT = 64;
const POOL_BYTES = 16 * 1024;
/** Wider tables are read as bytes, because a result has at most 2,000 columns and each string needs two. */
const STRING_COLUMNS = 900;
const NOT_UTF8 = "\ufffd";

const encoder = new TextEncoder();

/** An entry as stored in the change log, with a value for every column. */
export interface StoredEntry {
  readonly seq: number;
  readonly op: Op;
  readonly stamp: bigint;
  readonly values: SqlValue[];
}

/** Runs a function that reads in one database snapshot, and returns its result. */
export type AroundSnapshot = <T>(snapshot: () => T) => T;

export class EntryReader {
  private readonly asBytes: Statement;
  private asStrings: Statement;
  /** The columns in which text has been seen. The query must also select their byte lengths. */
  private readonly texts = new Set<number>();
  /** The number of text columns whose length the current `asStrings` statement selects. */
  private withLength = 0;
  /** For each column, the index of its length in the result row, or 0 if the length is not selected. */
  private lengthAt: readonly number[] = [];
  private pool = new Uint8Array(POOL_BYTES);
  private poolAt = 0;

  /**
   * @param log The quoted name of the change log table.
   * @param columns SQL expressions for its value columns.
   */
  constructor(
    private readonly db: Database,
    private readonly log: string,
    private readonly columns: readonly string[],
    private readonly encoding: TextEncoding,
  ) {
    this.asBytes = new LazyStatement(db, () => this.sql(exactColumns(columns)));
    this.asStrings = this.compile();
  }

  /**
   * Returns the first `limit` entries with `after` < seq ≤ `to`, in order.
   * @param runRead Wraps each query of the range.
   */
  read(after: number, to: number, limit: number, around: AroundSnapshot): StoredEntry[] {
    const range = [BigInt(after), BigInt(to), BigInt(limit)] as const;
    const rowsOf = (statement: Statement) => around(() => statement.all(...range));
    const isWide = this.columns.length > STRING_COLUMNS;
    if (isWide || this.encoding !== "UTF-8") return rowsOf(this.asBytes).map((row) => this.exact(row));
    for (;;) {
      // Checked before the query, because a lock may have interrupted an earlier read that found a new text column.
      if (this.texts.size > this.withLength) this.asStrings = this.compile();
      const entries = rowsOf(this.asStrings).map((row) => this.quick(row));
      if (this.texts.size === this.withLength) return entries;
    }
  }

  private compile(): Statement {
    const texts = [...this.texts];
    this.withLength = texts.length;
    this.lengthAt = this.columns.map((_, column) => {
      const place = texts.indexOf(column);
      return place < 0 ? 0 : FIRST_VALUE + this.columns.length + place;
    });
    const lengths = texts.map((column) => `octet_length(${this.columns[column]!})`);
    return new LazyStatement(this.db, () => this.sql([...this.columns, ...lengths].join(", ")));
  }

  private sql(values: string): string {
    return `SELECT seq, op, stamp, ${values} FROM ${this.log} AS l WHERE seq > ? AND seq <= ? AND op > 0 ORDER BY seq ${LIMIT}`;
  }

  private quick(row: Row): StoredEntry {
    const count = this.columns.length;
    const values = new Array<SqlValue>(count);
    for (let column = 0; column < count; column++) {
      const value = row[FIRST_VALUE + column]!;
      if (typeof value !== "string") {
        values[column] = value;
        continue;
      }
      const length = this.lengthAt[column]!;
      const bytes = length === 0 ? undefined : this.bytesOf(value, Number(row[length]));
      if (length === 0) this.texts.add(column);
      else if (bytes === undefined) return this.again(Number(row[0]));
      if (bytes !== undefined) values[column] = new SqlText(bytes);
    }
    return entryOf(row, values);
  }

  private again(seq: number): StoredEntry {
    const [row] = this.asBytes.all(BigInt(seq - 1), BigInt(seq), 1n);
    return this.exact(row!);
  }

  private exact(row: Row): StoredEntry {
    return entryOf(row, readExact(row, FIRST_VALUE, this.columns.length, this.encoding));
  }

  /** Encodes a string as UTF-8. Returns undefined if the result may differ from the stored bytes. */
  private bytesOf(text: string, length: number): Uint8Array | undefined {
    if (text.length <= SHORT_TEXT && text.length === length) {
      const ascii = this.asciiOf(text);
      if (ascii !== undefined) return ascii;
    }
    // Bun does not truncate at a NUL. It rereads anyway, so that simulations run the same statements on both runtimes.
    if (text.includes(NOT_UTF8) || text.includes("\0") || !text.isWellFormed()) return undefined;
    const bytes = encoder.encode(text);
    return bytes.length === length ? bytes : undefined;
  }

  private asciiOf(text: string): Uint8Array | undefined {
    if (this.poolAt + text.length > POOL_BYTES) {
      this.pool = new Uint8Array(POOL_BYTES);
      this.poolAt = 0;
    }
    const start = this.poolAt;
    for (let i = 0; i < text.length; i++) {
      const code = text.charCodeAt(i);
      if (code > 0x7f || code === 0) return undefined;
      this.pool[start + i] = code;
    }
    this.poolAt = start + text.length;
    return new Uint8Array(this.pool.buffer, start, text.length);
  }
}

function entryOf(row: Row, values: SqlValue[]): StoredEntry {
  return { seq: Number(row[0]), op: Number(row[1]) as Op, stamp: row[2] as bigint, values };
}
