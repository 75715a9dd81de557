/**
 * Indexes a table's pending change log entries by primary key and by UNIQUE value. The index is an in-memory hash table
 * that uses 20 bytes per key. Every match is confirmed against the change log to rule out hash collisions.
 */
import { OP_DELETE, type SqlValue } from "../../wire/change.ts";
import type { Database, Row, Statement } from "../../core/database_interface.ts";
import { canonicalKey, hashKey, serializeKey } from "../../wire/row_key.ts";
import { id } from "../driver/quote.ts";
import type { Table } from "../catalog/introspect.ts";
import { logName, valueColumn } from "./triggers.ts";
import { exactColumns, readExact, type TextEncoding } from "../driver/values.ts";

/** The number of entries that `indexNextBatch` reads. */
const BATCH_ENTRIES = 5_000;
/** The number of stale keys that is tolerated before the index is rebuilt. */
const MAX_STALE_KEYS = 50_000;
const INITIAL_CAPACITY = 1024;
/** The number of recent keys whose slot is remembered, so that frequently updated rows can reuse it. */
const MAX_RECENT_KEYS = 1_000;
const NO_SLOT = -1;
/** Each index key has a kind: 0 for the primary key, and n for the nth UNIQUE constraint. */
const PRIMARY_KEY_KIND = 0;

/**
 * Evaluates each UNIQUE constraint's terms for a row in SQLite. Yields undefined for a partial index that excludes it.
 */
export type UniqueValues = (row: readonly (SqlValue | undefined)[]) => (readonly SqlValue[] | undefined)[];

/** The columns of a UNIQUE constraint, as indexes into the table's columns. An expression has the index -1. */
interface UniqueColumns {
  readonly columns: readonly number[];
  readonly collations: readonly string[];
}

/** A recently indexed key and its slot in the hash table. */
interface RecentKey {
  readonly slot: number;
  readonly kind: number;
  readonly indexKey: IndexKey;
}

/**
 * Deletes the entries that the current transaction has acknowledged, and returns the oldest remaining sequence number.
 */
export type FlushAcks = () => number;

export class PendingIndex {
  /** The first slot of each hash chain. The length is a power of two and equals the number of slots. */
  private buckets = new Int32Array(INITIAL_CAPACITY).fill(NO_SLOT);
  private hashes = new Uint32Array(INITIAL_CAPACITY);
  private seqs = new Float64Array(INITIAL_CAPACITY);
  private next = new Int32Array(INITIAL_CAPACITY);
  private size = 0;
  /** The highest sequence number that has been indexed. */
  private position = 0;
  /** All entries below this sequence number have been deleted. */
  private lowest = 0;
  /** Two generations of recent keys by hash, each with up to MAX_RECENT_KEYS keys. */
  private recent = new Map<number, RecentKey>();
  private previousRecent = new Map<number, RecentKey>();
  private readonly uniques: readonly UniqueColumns[];
  /** True if a constraint is an expression index or a partial index, which SQLite must evaluate. */
  private readonly isComputed: boolean;
  private readonly selectBatch: Statement;
  private readonly selectEntry: Statement;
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
    const indexedColumns = [...table.keyIndexes, ...this.uniques.flatMap((unique) => unique.columns)];
    this.columns = this.isComputed ? table.columns.map((_, column) => column) : [...new Set(indexedColumns)];
    const exact = exactColumns(this.columns.map((column) => `l.${id(valueColumn(table.columns[column]!))}`));
    const select = `SELECT seq, op, ${exact} FROM ${id(logName(table.name))} AS l WHERE op > 0`;
    this.selectBatch = db.prepare(`${select} AND seq > ? ORDER BY seq LIMIT ${BATCH_ENTRIES}`);
    this.selectEntry = db.prepare(`${select} AND seq = ?`);
  }

  /**
   * Indexes the next batch of entries.
   * @returns True if the index is now up to date.
   */
  indexNextBatch(): boolean {
    const rows = this.selectBatch.all(BigInt(this.position));
    for (const row of rows) {
      const seq = Number(row[0]);
      if (this.uniques.length === 0) {
        const read = readExact(row, 2, this.columns.length, this.encoding);
        this.append(hashIndexKey(PRIMARY_KEY_KIND, { values: read, collations: this.table.collations }), seq);
        this.position = seq;
        continue;
      }
      this.computeEntryKeys(row).forEach((indexKey, kind) => {
        if (indexKey !== undefined) this.add(kind, indexKey, seq);
      });
      this.position = seq;
    }
    return rows.length < BATCH_ENTRIES;
  }

  /**
   * Records that entries were acknowledged, and clears the index if it is mostly stale.
   * @param lowest The oldest remaining sequence number, or undefined if the log is empty.
   */
  discardBefore(lowest: number | undefined): void {
    this.lowest = lowest ?? this.position + 1;
    const remaining = this.position + 1 - this.lowest;
    if (remaining === 0 || this.size > MAX_STALE_KEYS + 4 * remaining * (1 + this.uniques.length)) this.clear();
  }

  /**
   * Returns the sequence number of the row's newest pending entry, or undefined if it has none.
   * @param flushAcks Called before the change log is queried, so that acknowledged entries are not found.
   */
  findNewestEntry(key: readonly SqlValue[], flushAcks?: FlushAcks): number | undefined {
    return this.find(PRIMARY_KEY_KIND, { values: key, collations: this.table.collations }, flushAcks);
  }

  /** Returns true if a pending upsert holds one of the row's UNIQUE values. `row` is in table column order. */
  holdsUniqueOf(row: readonly (SqlValue | undefined)[], flushAcks?: FlushAcks): boolean {
    if (this.size === 0 || this.uniques.length === 0) return false;
    const [, ...uniques] = this.computeRowKeys(row, false);
    return uniques.some((indexKey, i) => indexKey !== undefined && this.find(i + 1, indexKey, flushAcks) !== undefined);
  }

  /**
   * Returns the row's UNIQUE values as strings that can be used as map keys.
   * @param row Undefined for a deleted row, which has no UNIQUE values.
   * @param included Whether to include each constraint. By default all are included.
   */
  encodeUniqueValues(row: readonly (SqlValue | undefined)[] | undefined, included?: readonly boolean[]): string[] {
    if (row === undefined || this.uniques.length === 0) return [];
    return this.computeRowKeys(row, false).flatMap((indexKey, kind) => {
      if (indexKey === undefined || kind === PRIMARY_KEY_KIND || included?.[kind - 1] === false) return [];
      return [`${kind} ${serializeKey(indexKey.values, indexKey.collations)}`];
    });
  }

  private find(kind: number, indexKey: IndexKey, flushAcks?: FlushAcks): number | undefined {
    const hash = hashIndexKey(kind, indexKey);
    let [text, oldest] = [undefined as string | undefined, this.lowest];
    for (let slot = this.buckets[hash & (this.buckets.length - 1)]!; slot !== NO_SLOT; slot = this.next[slot]!) {
      const seq = this.seqs[slot]!;
      // Without UNIQUE constraints slots are never reused, so each chain is ordered from newest to oldest.
      if (seq < oldest && this.uniques.length === 0) break;
      if (this.hashes[slot] !== hash || seq < oldest) continue;
      if (text === undefined) {
        text = encodeIndexKey(indexKey);
        // The current transaction may have acknowledged thousands of entries for this row.
        oldest = flushAcks?.() ?? oldest;
        if (seq < oldest) continue;
      }
      const entry = this.selectEntry.get(BigInt(seq));
      if (entry === undefined) continue;
      const found = this.computeEntryKeys(entry)[kind];
      if (found !== undefined && encodeIndexKey(found) === text) return seq;
    }
    return undefined;
  }

  /** Returns the index keys of an entry that was read by `selectBatch` or `selectEntry`. */
  private computeEntryKeys(row: Row): (IndexKey | undefined)[] {
    const values: SqlValue[] = [];
    readExact(row, 2, this.columns.length, this.encoding).forEach((value, i) => values[this.columns[i]!] = value);
    return this.computeRowKeys(values, Number(row[1]) === OP_DELETE);
  }

  /** Returns a row's index keys by kind. A UNIQUE value that contains NULL never conflicts, so it has no index key. */
  private computeRowKeys(row: readonly (SqlValue | undefined)[], isDeleted: boolean): (IndexKey | undefined)[] {
    const { keyIndexes, collations } = this.table;
    const indexKeys: (IndexKey | undefined)[] = [{
      values: keyIndexes.map((column) => row[column] ?? null),
      collations,
    }];
    if (isDeleted || this.uniques.length === 0) return indexKeys;
    const computed = this.isComputed ? this.uniqueValues(row) : undefined;
    this.uniques.forEach((unique, i) => {
      const values = computed === undefined ? unique.columns.map((column) => row[column] ?? null) : computed[i];
      const isIndexed = values !== undefined && !values.includes(null);
      indexKeys.push(isIndexed ? { values, collations: unique.collations } : undefined);
    });
    return indexKeys;
  }

  /**
   * Indexes a key, reusing its slot if it was seen recently. A row that is updated for hours has thousands of entries.
   * Without reuse, each of them would be fetched from the log to find a UNIQUE value that only the newest has.
   */
  private add(kind: number, indexKey: IndexKey, seq: number): void {
    const hash = hashIndexKey(kind, indexKey);
    const last = this.recent.get(hash) ?? this.previousRecent.get(hash);
    if (last?.kind === kind && encodeIndexKey(last.indexKey) === encodeIndexKey(indexKey)) {
      this.seqs[last.slot] = seq;
      return;
    }
    if (this.recent.size >= MAX_RECENT_KEYS) [this.previousRecent, this.recent] = [this.recent, new Map()];
    this.recent.set(hash, { slot: this.size, kind, indexKey });
    this.append(hash, seq);
  }

  private append(hash: number, seq: number): void {
    if (this.size === this.seqs.length) this.grow();
    this.hashes[this.size] = hash;
    this.seqs[this.size] = seq;
    this.linkSlot(this.size++);
  }

  private linkSlot(slot: number): void {
    const bucket = this.hashes[slot]! & (this.buckets.length - 1);
    this.next[slot] = this.buckets[bucket]!;
    this.buckets[bucket] = slot;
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
    this.buckets = new Int32Array(capacity).fill(NO_SLOT);
    for (let slot = 0; slot < this.size; slot++) this.linkSlot(slot);
  }

  /** Empties the index. The remaining entries are indexed again by `indexNextBatch`. */
  private clear(): void {
    this.recent.clear();
    this.previousRecent.clear();
    this.position = this.lowest - 1;
    if (this.size === 0) return;
    this.size = 0;
    this.buckets.fill(NO_SLOT);
    if (this.seqs.length > MAX_STALE_KEYS) {
      this.buckets = new Int32Array(INITIAL_CAPACITY).fill(NO_SLOT);
      this.hashes = new Uint32Array(INITIAL_CAPACITY);
      this.seqs = new Float64Array(INITIAL_CAPACITY);
      this.next = new Int32Array(INITIAL_CAPACITY);
    }
  }
}

/** A primary key or the value of a UNIQUE constraint. */
interface IndexKey {
  readonly values: readonly SqlValue[];
  readonly collations: readonly string[];
}

function hashIndexKey(kind: number, { values, collations }: IndexKey): number {
  return hashKey(`${kind}`, values, collations);
}

function encodeIndexKey({ values, collations }: IndexKey): string {
  return canonicalKey(values, collations);
}
