/**
 * Stores the change feed, which lists the rows that replication has written. Each apply transaction records the keys it
 * wrote, including those of displaced rows, in that same transaction, so a crash cannot lose an entry. Row values are
 * read when a consumer requests the entry. Nothing is recorded unless the feed has a consumer.
 */
import type { Database, Statement } from "../../core/database_interface.ts";
import { NO_AFFINITY, OP_DELETE, type SqlValue, type TableChanges } from "../../wire/change.ts";
import { decodeFrame, encodeFrame } from "../../wire/message_codec.ts";
import { canonicalKey } from "../../wire/row_key.ts";
import { transaction } from "../driver/connection.ts";
import type { Installed } from "../install/installed_state.ts";
import { LazyStatement } from "../driver/lazy_statement.ts";
import { ARRIVED } from "../catalog/internal_tables.ts";
import { fold } from "../driver/quote.ts";
import type { Table } from "../catalog/introspect.ts";
import { RowFinder } from "../catalog/table_reader.ts";

/**
 * Older entries are deleted, as are the oldest entries beyond MAX_FEED_BYTES. The feed is disabled and emptied if no
 * consumer has read it for this long.
 */
const KEPT_MS = 24 * 3_600_000;
const MOST_BYTES = 64 * 1024 * 1024;
/** For a transaction with more rows, only the table names are recorded. */
const MOST_ROWS = 100_000;
/** The number of entries between prunes. A prune can delete more entries than this, so that it keeps up. */
const LOOK_NOTES = 16;
const OLD_AT_ONCE = 64;
/** Entry IDs are timestamps in microseconds, so a restored database never reuses an ID that it issued earlier. */
const MS = 1_000;

/** A row that replication has changed. */
export interface ArrivedRow {
  readonly table: string;
  /** The key's column names and values. Undefined if only the table name was recorded. */
  readonly key: readonly (readonly [string, SqlValue])[] | undefined;
  /** The row's current column names and values. Undefined if the row no longer exists. */
  readonly row: readonly (readonly [string, SqlValue])[] | undefined;
}

/** The rows that one apply transaction changed. */
export interface Arrival {
  readonly id: number;
  readonly rows: readonly ArrivedRow[];
}

export class Arrivals {
  /** The keys written by the current transaction, by table and canonical key. */
  private readonly written = new Map<Table, Map<string, readonly SqlValue[]>>();
  private rows = 0;
  private notes = 0;
  private bytes = 0;
  private newest = 0;
  private kept: boolean | undefined;
  private askedAt = Date.now();
  private installed: Installed | undefined;
  private finders = new Map<Table, RowFinder>();
  private closed = false;
  private readonly listeners = new Set<() => void>();
  private readonly put: Statement;
  private readonly next: Statement;
  private readonly oldest: Statement;

  constructor(private readonly db: Database) {
    this.put = new LazyStatement(db, () => `INSERT INTO ${ARRIVED} VALUES (?, ?)`);
    this.next = new LazyStatement(db, () => `SELECT id, frame FROM ${ARRIVED} WHERE id > ? ORDER BY id LIMIT 1`);
    this.oldest = new LazyStatement(
      db,
      () => `SELECT id, coalesce(length(frame), 0) FROM ${ARRIVED} ORDER BY id LIMIT ${OLD_AT_ONCE}`,
    );
  }

  useSchema(installed: Installed): void {
    this.installed = installed;
    this.finders = new Map();
  }

  /** Returns true if the table, under its current or a former name, is captured and can appear in the feed. */
  has(name: string): boolean {
    const { names, captured } = this.installed!;
    return captured.has(fold(names.current(name)?.name ?? name));
  }

  /** Stops reads and wakes the listeners. Call this before closing the connection. */
  close(): void {
    this.closed = true;
    this.tell();
  }

  /** Calls `listener` whenever new entries may be available. Returns a function that unsubscribes. */
  onMore(listener: () => void): () => void {
    this.listeners.add(listener);
    return () => this.listeners.delete(listener);
  }

  /** Wraps a transaction body so that the rows it writes are recorded as one feed entry. */
  noting<T>(body: () => T): () => T {
    return () => {
      this.forget();
      const result = body();
      this.note();
      return result;
    };
  }

  /** Adds keys to the current transaction's entry if the feed is enabled. */
  wrote(table: Table, keys: readonly (readonly SqlValue[])[]): void {
    if (!this.isKept()) return;
    const known = this.written.get(table) ?? new Map<string, readonly SqlValue[]>();
    this.written.set(table, known);
    if (this.rows > MOST_ROWS) return;
    for (const key of keys) known.set(canonicalKey(key, table.collations), key);
    this.rows += keys.length;
  }

  /**
   * Enables the feed if necessary and returns the newest entry ID. SQLite errors, such as a locked database, propagate.
   */
  keep(): number {
    this.askedAt = Date.now();
    if (!this.closed && !this.isKept()) {
      transaction(this.db, "IMMEDIATE", () => this.put.run(BigInt(this.newId()), null));
      this.kept = true;
    }
    return this.newest;
  }

  /**
   * Reads the first entry after an ID, with the current values of its rows. SQLite errors propagate.
   * @returns undefined if there is no such entry, or "gone" if entries after the ID have been pruned.
   */
  after(id: number): Arrival | "gone" | undefined {
    if (this.closed) return undefined;
    this.askedAt = Date.now();
    return transaction(this.db, "DEFERRED", () => {
      if (!this.isWholeSince(id)) return "gone";
      const found = this.next.get(BigInt(id));
      if (found === undefined) return undefined;
      return { id: Number(found[0]), rows: decodeFrame(found[1] as Uint8Array).flatMap((table) => this.read(table)) };
    });
  }

  /** Returns true if all entries after the ID are still retained. */
  isWholeSince(id: number): boolean {
    const [from] = this.oldest.get() ?? [];
    return from !== undefined && id >= Number(from);
  }

  private read({ table: name, changes }: TableChanges): ArrivedRow[] {
    const { names, captured, schema } = this.installed!;
    const table = captured.get(fold(names.current(name)?.name ?? name));
    // The table has been dropped since the entry was recorded.
    if (table === undefined) return [];
    if (changes.length === 0) return [{ table: table.name, key: undefined, row: undefined }];
    const finder = this.finders.get(table) ?? new RowFinder(this.db, table, schema.encoding);
    this.finders.set(table, finder);
    return changes.map(({ values }) => ({
      table: table.name,
      key: table.key.map((column, place) => [column, values[place]!]),
      row: finder.read(values)?.map((value, place) => [table.columns[place]!, value]),
    }));
  }

  /** Returns true if the feed is recording. */
  isKept(): boolean {
    if (this.kept === undefined) {
      const [newest, bytes] = this.db.prepare(`SELECT max(id), sum(length(frame)) FROM ${ARRIVED}`).get()!;
      this.newest = Number(newest ?? 0);
      this.bytes = Number(bytes ?? 0);
      this.kept = newest !== null;
    }
    return this.kept;
  }

  private newId(): number {
    return this.newest = Math.max(this.newest + 1, Date.now() * MS);
  }

  private forget(): void {
    this.written.clear();
    this.rows = 0;
  }

  private note(): void {
    if (this.written.size === 0) return;
    const frame = encodeFrame([...this.written].map(([table, keys]) => this.frameOf(table, [...keys.values()])));
    this.put.run(BigInt(this.newId()), frame);
    this.bytes += frame.length;
    if (++this.notes % LOOK_NOTES === 0) this.dropOld();
    this.forget();
    // The transaction is synchronous, so it has ended by the time the microtask runs.
    queueMicrotask(() => this.tell());
  }

  private frameOf({ name, key }: Table, keys: readonly (readonly SqlValue[])[]): TableChanges {
    return {
      table: name,
      columns: key,
      key: key.map((_, place) => place),
      fingerprint: "0".repeat(16),
      affinities: key.map(() => NO_AFFINITY),
      changes: this.rows > MOST_ROWS ? [] : keys.map((values) => ({ op: OP_DELETE, seq: 1, stamp: 0n, values })),
    };
  }

  /**
   * Deletes old entries. The newest pruned entry remains without its frame, to mark where the retained entries begin.
   */
  private dropOld(): void {
    const now = Date.now();
    if (now - this.askedAt > KEPT_MS) {
      this.db.exec(`DELETE FROM ${ARRIVED}`);
      this.kept = undefined;
      return;
    }
    let mark: bigint | undefined;
    for (const [id, bytes] of this.oldest.all()) {
      if (this.bytes <= MOST_BYTES && Number(id) > (now - KEPT_MS) * MS) break;
      this.bytes -= Number(bytes);
      mark = id as bigint;
    }
    if (mark === undefined) return;
    this.db.prepare(`DELETE FROM ${ARRIVED} WHERE id < ?`).run(mark);
    this.db.prepare(`UPDATE ${ARRIVED} SET frame = NULL WHERE id = ?`).run(mark);
  }

  private tell(): void {
    for (const listener of this.listeners) listener();
  }
}
