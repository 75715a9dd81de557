/**
 * What arrived from other nodes, for whoever asks: each transaction of apply notes the keys of the rows that it has written, in
 * the same transaction. So nothing is missed by a crash, a row that was displaced is there as well, and the rows are read when
 * they are asked for, as they are then. Nothing is noted while nobody asks.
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

/** What is older goes, and so does the oldest above this size; if nobody has asked for that long, all of it */
const KEPT_MS = 24 * 3_600_000;
const MOST_BYTES = 64 * 1024 * 1024;
/** Of a transaction with more rows only the tables are noted */
const MOST_ROWS = 100_000;
/** Transactions between two looks at what is old; each look takes some more than that */
const LOOK_NOTES = 16;
const OLD_AT_ONCE = 64;
/** Ids are the time in µs, so that those of a file that was put back are higher than all it has ever given */
const MS = 1_000;

/** A row that another node has changed. */
export interface ArrivedRow {
  readonly table: string;
  /** its columns that are the key, and their values; undefined for a table that changed as a whole */
  readonly key: readonly (readonly [string, SqlValue])[] | undefined;
  /** as it is now; undefined when it is gone */
  readonly row: readonly (readonly [string, SqlValue])[] | undefined;
}

export interface Arrival {
  readonly id: number;
  readonly rows: readonly ArrivedRow[];
}

export class Arrivals {
  /** what the transaction has written: by table, the keys by their canonical text */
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

  /** Whether rows of such a table can arrive. */
  has(name: string): boolean {
    const { names, captured } = this.installed!;
    return captured.has(fold(names.current(name)?.name ?? name));
  }

  /** The connection is about to be closed. */
  close(): void {
    this.closed = true;
    this.tell();
  }

  /** Calls `listener` when there may be more. @returns a function that ends it */
  onMore(listener: () => void): () => void {
    this.listeners.add(listener);
    return () => this.listeners.delete(listener);
  }

  /** A transaction's body, after which the rows that it has written are noted. */
  noting<T>(body: () => T): () => T {
    return () => {
      this.forget();
      const result = body();
      this.note();
      return result;
    };
  }

  wrote(table: Table, keys: readonly (readonly SqlValue[])[]): void {
    if (!this.isKept()) return;
    const known = this.written.get(table) ?? new Map<string, readonly SqlValue[]>();
    this.written.set(table, known);
    if (this.rows > MOST_ROWS) return;
    for (const key of keys) known.set(canonicalKey(key, table.collations), key);
    this.rows += keys.length;
  }

  /**
   * Notes from now on what arrives, if that is not done already. Throws what SQLite throws, such as for a lock.
   * @returns the newest id, behind which the next one comes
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
   * The first transaction behind an id, with its rows as they are now; undefined when there is none. Throws what SQLite throws.
   * @returns "gone" when some that came behind the id are no longer kept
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

  /** Whether all that came behind an id is still kept. */
  isWholeSince(id: number): boolean {
    const [from] = this.oldest.get() ?? [];
    return from !== undefined && id >= Number(from);
  }

  private read({ table: name, changes }: TableChanges): ArrivedRow[] {
    const { names, captured, schema } = this.installed!;
    const table = captured.get(fold(names.current(name)?.name ?? name));
    // dropped since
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

  /** Whether it is noted what arrives. */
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
    // by then it is committed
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

  /** The last one that goes stays as a mark, without what it said: from there on all is kept. */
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
