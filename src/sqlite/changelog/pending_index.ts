/**
 * Indexes a table's pending change log entries by primary key and by UNIQUE value. The index is an in-memory hash table
 * that uses 20 bytes per key. Every match is confirmed against the change log to rule out hash collisions.
 */
import { OP_DELETE, type SqlValue } from "../../wire/change.ts";
import type { Database, Row, Statement } from "../../core/database_interface.ts";
import { canonicalKey, hashKey, rowName } from "../../wire/row_key.ts";
import { id } from "../driver/quote.ts";
import type { Table } from "../catalog/introspect.ts";
import { logName, valueColumn } from "./triggers.ts";
import { exactColumns, readExact, type TextEncoding } from "../driver/values.ts";

/** The number of entries that `indexNextBatch` reads. */
const STEP = 5_000;
/** The number of stale keys that is tolerated before the index is rebuilt. */
const STALE_LIMIT = 50_000;
const FIRST_CAPACITY = 1024;
/** The number of recent keys whose slot is remembered, so that frequently updated rows can reuse it. */
const RECENT = 1_000;
const NONE = -1;
/** Each index key has a kind: 0 for the primary key, and n for the nth UNIQUE constraint. */
const KEY = 0;

/**
 * Evaluates each UNIQUE constraint's terms for a row in SQLite. Yields undefined for a partial index that excludes it.
 */
export type UniqueValues = (row: readonly (SqlValue | undefined)[]) => (readonly SqlValue[] | undefined)[];

/** The columns of a UNIQUE constraint, as indexes into the table's columns. An expression has the index -1. */
interface Named {
  readonly columns: readonly number[];
  readonly collations: readonly string[];
}

/** A recently indexed key and its slot in the hash table. */
interface Recent {
  readonly slot: number;
  readonly kind: number;
  readonly name: Name;
}

/**
 * Deletes the entries that the current transaction has acknowledged, and returns the oldest remaining sequence number.
 */
export type Settle = () => number;

export class PendingIndex {
  /** The first slot of each hash chain. The length is a power of two and equals the number of slots. */
  private buckets = new Int32Array(FIRST_CAPACITY).fill(NONE);
  private hashes = new Uint32Array(FIRST_CAPACITY);
  private seqs = new Float64Array(FIRST_CAPACITY);
  private next = new Int32Array(FIRST_CAPACITY);
  private size = 0;
  /** The highest sequence number that has been indexed. */
  private position = 0;
  /** All entries below this sequence number have been deleted. */
  private lowest = 0;
  /** Two generations of recent keys by hash, each with up to MAX_RECENT_KEYS keys. */
  private recent = new Map<number, Recent>();
  private recentBefore = new Map<number, Recent>();
  private readonly uniques: readonly Named[];
  /** True if a constraint is an expression index or a partial index, which SQLite must evaluate. */
  private readonly isComputed: boolean;
  private readonly keys: Statement;
  private readonly one: Statement;
  private readonly columns: readonly number[];

  constructor(
    db: Database,
    private readonly table: Table,
    private readonly encoding: TextEncoding,
    private readonly uniqueValues: UniqueValues,
  ) {
    this.uniques = table.uniques.map(({ terms }) => ({
      columns: terms.map((term) => table.columns.findIndex((column) => id(column) === term.sql)),
      collations: terms.map((term) => term.collation),
    }));
    this.isComputed = table.uniques.some(({ where }) => where !== null) ||
      this.uniques.some(({ columns }) => columns.includes(-1));
    const named = [...table.keyIndexes, ...this.uniques.flatMap((unique) => unique.columns)];
    this.columns = this.isComputed ? table.columns.map((_, column) => column) : [...new Set(named)];
    const exact = exactColumns(this.columns.map((column) => `l.${id(valueColumn(table.columns[column]!))}`));
    const select = `SELECT seq, op, ${exact} FROM ${id(logName(table.name))} AS l WHERE op > 0`;
    this.keys = db.prepare(`${select} AND seq > ? ORDER BY seq LIMIT ${STEP}`);
    this.one = db.prepare(`${select} AND seq = ?`);
  }

  /**
   * Indexes the next batch of entries.
   * @returns True if the index is now up to date.
   */
  step(): boolean {
    const rows = this.keys.all(BigInt(this.position));
    for (const row of rows) {
      const seq = Number(row[0]);
      if (this.uniques.length === 0) {
        const read = readExact(row, 2, this.columns.length, this.encoding);
        this.append(hashOf(KEY, { values: read, collations: this.table.collations }), seq);
        this.position = seq;
        continue;
      }
      this.namesOfEntry(row).forEach((name, kind) => {
        if (name !== undefined) this.add(kind, name, seq);
      });
      this.position = seq;
    }
    return rows.length < STEP;
  }

  /**
   * Records that entries were acknowledged, and clears the index if it is mostly stale.
   * @param lowest The oldest remaining sequence number, or undefined if the log is empty.
   */
  acknowledged(lowest: number | undefined): void {
    this.lowest = lowest ?? this.position + 1;
    const left = this.position + 1 - this.lowest;
    if (left === 0 || this.size > STALE_LIMIT + 4 * left * (1 + this.uniques.length)) this.clear();
  }

  /**
   * Returns the sequence number of the row's newest pending entry, or undefined if it has none.
   * @param flushAcks Called before the change log is queried, so that acknowledged entries are not found.
   */
  newestAbout(key: readonly SqlValue[], settle?: Settle): number | undefined {
    return this.find(KEY, { values: key, collations: this.table.collations }, settle);
  }

  /** Returns true if a pending upsert holds one of the row's UNIQUE values. `row` is in table column order. */
  holdsUniqueOf(row: readonly (SqlValue | undefined)[], settle?: Settle): boolean {
    if (this.size === 0 || this.uniques.length === 0) return false;
    const [, ...uniques] = this.namesOf(row, false);
    return uniques.some((name, i) => name !== undefined && this.find(i + 1, name, settle) !== undefined);
  }

  /**
   * Returns the row's UNIQUE values as strings that can be used as map keys.
   * @param row Undefined for a deleted row, which has no UNIQUE values.
   * @param included Whether to include each constraint. By default all are included.
   */
  uniqueNames(row: readonly (SqlValue | undefined)[] | undefined, by?: readonly boolean[]): string[] {
    if (row === undefined || this.uniques.length === 0) return [];
    return this.namesOf(row, false).flatMap((name, kind) => {
      if (name === undefined || kind === KEY || by?.[kind - 1] === false) return [];
      return [`${kind} ${rowName(name.values, name.collations)}`];
    });
  }

  private find(kind: number, name: Name, settle?: Settle): number | undefined {
    const hash = hashOf(kind, name);
    let [text, oldest] = [undefined as string | undefined, this.lowest];
    for (let at = this.buckets[hash & (this.buckets.length - 1)]!; at !== NONE; at = this.next[at]!) {
      const seq = this.seqs[at]!;
      // Without UNIQUE constraints slots are never reused, so each chain is ordered from newest to oldest.
      if (seq < oldest && this.uniques.length === 0) break;
      if (this.hashes[at] !== hash || seq < oldest) continue;
      if (text === undefined) {
        text = textOf(name);
        // The current transaction may have acknowledged thousands of entries for this row.
        oldest = settle?.() ?? oldest;
        if (seq < oldest) continue;
      }
      const entry = this.one.get(BigInt(seq));
      if (entry === undefined) continue;
      const found = this.namesOfEntry(entry)[kind];
      if (found !== undefined && textOf(found) === text) return seq;
    }
    return undefined;
  }

  /** Returns the index keys of an entry that was read by `selectBatch` or `selectEntry`. */
  private namesOfEntry(row: Row): (Name | undefined)[] {
    const values: SqlValue[] = [];
    readExact(row, 2, this.columns.length, this.encoding).forEach((value, i) => values[this.columns[i]!] = value);
    return this.namesOf(values, Number(row[1]) === OP_DELETE);
  }

  /** Returns a row's index keys by kind. A UNIQUE value that contains NULL never conflicts, so it has no index key. */
  private namesOf(row: readonly (SqlValue | undefined)[], isDeleted: boolean): (Name | undefined)[] {
    const { keyIndexes, collations } = this.table;
    const names: (Name | undefined)[] = [{ values: keyIndexes.map((column) => row[column] ?? null), collations }];
    if (isDeleted || this.uniques.length === 0) return names;
    const computed = this.isComputed ? this.uniqueValues(row) : undefined;
    this.uniques.forEach((unique, i) => {
      const values = computed === undefined ? unique.columns.map((column) => row[column] ?? null) : computed[i];
      const isHeld = values !== undefined && !values.includes(null);
      names.push(isHeld ? { values, collations: unique.collations } : undefined);
    });
    return names;
  }

  /**
   * Indexes a key, reusing its slot if it was seen recently. A row that is updated for hours has thousands of entries.
   * Without reuse, each of them would be fetched from the log to find a UNIQUE value that only the newest has.
   */
  private add(kind: number, name: Name, seq: number): void {
    const hash = hashOf(kind, name);
    const last = this.recent.get(hash) ?? this.recentBefore.get(hash);
    if (last?.kind === kind && textOf(last.name) === textOf(name)) {
      this.seqs[last.slot] = seq;
      return;
    }
    if (this.recent.size >= RECENT) [this.recentBefore, this.recent] = [this.recent, new Map()];
    this.recent.set(hash, { slot: this.size, kind, name });
    this.append(hash, seq);
  }

  private append(hash: number, seq: number): void {
    if (this.size === this.seqs.length) this.grow();
    this.hashes[this.size] = hash;
    this.seqs[this.size] = seq;
    this.chain(this.size++);
  }

  private chain(at: number): void {
    const bucket = this.hashes[at]! & (this.buckets.length - 1);
    this.next[at] = this.buckets[bucket]!;
    this.buckets[bucket] = at;
  }

  private grow(): void {
    const capacity = this.seqs.length * 2;
    const hashes = new Uint32Array(capacity);
    const seqs = new Float64Array(capacity);
    const next = new Int32Array(capacity);
    hashes.set(this.hashes);
    seqs.set(this.seqs);
    next.set(this.next);
    [this.hashes, this.seqs, this.next] = [hashes, seqs, next];
    this.buckets = new Int32Array(capacity).fill(NONE);
    for (let at = 0; at < this.size; at++) this.chain(at);
  }

  /** Empties the index. The remaining entries are indexed again by `indexNextBatch`. */
  private clear(): void {
    this.recent.clear();
    this.recentBefore.clear();
    this.position = this.lowest - 1;
    if (this.size === 0) return;
    this.size = 0;
    this.buckets.fill(NONE);
    if (this.seqs.length > STALE_LIMIT) {
      this.buckets = new Int32Array(FIRST_CAPACITY).fill(NONE);
      this.hashes = new Uint32Array(FIRST_CAPACITY);
      this.seqs = new Float64Array(FIRST_CAPACITY);
      this.next = new Int32Array(FIRST_CAPACITY);
    }
  }
}

/** A primary key or the value of a UNIQUE constraint. */
interface Name {
  readonly values: readonly SqlValue[];
  readonly collations: readonly string[];
}

function hashOf(kind: number, { values, collations }: Name): number {
  return hashKey(`${kind}`, values, collations);
}

function textOf({ values, collations }: Name): string {
  return canonicalKey(values, collations);
}
