/**
 * Which rows, and which UNIQUE values, the pending entries of a table speak of: an index of hashes in memory, 20 bytes for
 * each. What it finds is looked up in the change log, so that two names with the same hash are not taken for one.
 */
import { OP_DELETE, type SqlValue } from "../../wire/change.ts";
import type { Database, Row, Statement } from "../../core/database_interface.ts";
import { canonicalKey, hashKey, rowName } from "../../wire/row_key.ts";
import { id } from "../driver/quote.ts";
import type { Table } from "../catalog/introspect.ts";
import { logName, valueColumn } from "./triggers.ts";
import { exactColumns, readExact, type TextEncoding } from "../driver/values.ts";

/** entries read in one step */
const STEP = 5_000;
/** stale names that are borne before the index is built again */
const STALE_LIMIT = 50_000;
const FIRST_CAPACITY = 1024;
/** names whose last place is known, for rows that are written again and again */
const RECENT = 1_000;
const NONE = -1;
/** Of the names of a row, the key comes first, and then each UNIQUE constraint. */
const KEY = 0;

/** The values of each UNIQUE constraint for a row, which SQLite computes; undefined where it does not hold for the row. */
export type UniqueValues = (row: readonly (SqlValue | undefined)[]) => (readonly SqlValue[] | undefined)[];

/** A UNIQUE constraint over plain columns: indexes into the table's columns. */
interface Named {
  readonly columns: readonly number[];
  readonly collations: readonly string[];
}

/** A name that came a short while ago, and where it stands in the index. */
interface Recent {
  readonly slot: number;
  readonly kind: number;
  readonly name: Name;
}

/** Deletes what the present transaction has acknowledged. @returns the oldest entry that is left */
export type Settle = () => number;

export class PendingIndex {
  /** a power of two of them, as many as there is room for names */
  private buckets = new Int32Array(FIRST_CAPACITY).fill(NONE);
  private hashes = new Uint32Array(FIRST_CAPACITY);
  private seqs = new Float64Array(FIRST_CAPACITY);
  private next = new Int32Array(FIRST_CAPACITY);
  private size = 0;
  /** highest seq that is in the index */
  private position = 0;
  /** all entries in front of it are gone */
  private lowest = 0;
  /** by hash: up to RECENT names, and as many before them */
  private recent = new Map<number, Recent>();
  private recentBefore = new Map<number, Recent>();
  private readonly uniques: readonly Named[];
  /** some constraint is over expressions, or holds for a part of the rows: SQLite is asked */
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
   * Takes in one step of entries that are not in the index yet.
   * @returns whether all are in it now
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

  /** Entries were acknowledged. @param lowest the oldest that is left, undefined when none is */
  acknowledged(lowest: number | undefined): void {
    this.lowest = lowest ?? this.position + 1;
    const left = this.position + 1 - this.lowest;
    if (left === 0 || this.size > STALE_LIMIT + 4 * left * (1 + this.uniques.length)) this.clear();
  }

  /**
   * The newest pending entry about a row, if there is one.
   * @param settle called before the change log is asked: what the present transaction has acknowledged goes first
   */
  newestAbout(key: readonly SqlValue[], settle?: Settle): number | undefined {
    return this.find(KEY, { values: key, collations: this.table.collations }, settle);
  }

  /** Does a pending upsert hold one of the row's UNIQUE values? `row` by the table's columns. */
  holdsUniqueOf(row: readonly (SqlValue | undefined)[], settle?: Settle): boolean {
    if (this.size === 0 || this.uniques.length === 0) return false;
    const [, ...uniques] = this.namesOf(row, false);
    return uniques.some((name, i) => name !== undefined && this.find(i + 1, name, settle) !== undefined);
  }

  /**
   * The UNIQUE values of a row, as texts.
   * @param row undefined: it is deleted, and has none
   * @param by for each constraint, whether it counts; all do when left out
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
      // without UNIQUE values each entry has a place of its own, and the newest come first
      if (seq < oldest && this.uniques.length === 0) break;
      if (this.hashes[at] !== hash || seq < oldest) continue;
      if (text === undefined) {
        text = textOf(name);
        // a row may have thousands of entries that are gone by then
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

  /** @param row what `keys` and `one` give */
  private namesOfEntry(row: Row): (Name | undefined)[] {
    const values: SqlValue[] = [];
    readExact(row, 2, this.columns.length, this.encoding).forEach((value, i) => values[this.columns[i]!] = value);
    return this.namesOf(values, Number(row[1]) === OP_DELETE);
  }

  /** What a row is found by: NULL is equal to nothing but in a key. */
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
   * A name that came a short while ago keeps its place: a row that is updated for hours has thousands of entries, of which
   * each would be looked up in the log for a UNIQUE value that only the newest has.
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

  /** What is left is taken in again. */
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

/** A key, or the value of a UNIQUE constraint. */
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
