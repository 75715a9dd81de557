/**
 * Implements the reference model, which computes a node's expected tables (I1) independently of Marmot's apply code. It
 * applies each stream's accepted batches in order to an in-memory database with SQLite's REPLACE, followed by the
 * node's pending entries. Row values come from the change logs as the application wrote them. Messages supply only the
 * order, and must carry the same values.
 */
import { Buffer } from "node:buffer";
import { DatabaseSync, type StatementSync } from "node:sqlite";
import { CONFLICT_SHAPE } from "../../../src/sqlite/metadata/conflicts.ts";
import { parseLogName } from "../../../src/sqlite/changelog/triggers.ts";
import { decodePayload, isRepairRange, isRepairRequest } from "../../../src/wire/gap_repair_codec.ts";
import { decodeChunk } from "../../../src/wire/image_codec.ts";
import type { LeaseRecord } from "../../../src/wire/lease_records.ts";
import { decodeFrame } from "../../../src/wire/frame_codec.ts";
import { decodeMessage } from "../../../src/wire/message_codec.ts";
import { VERIFY_SHAPE } from "../../../src/wire/verify_codec.ts";
import type { StoredMessage } from "./cluster_broker.ts";
import { describeEffect, type Entries, type Entry } from "./entries.ts";
import { isArticleTable } from "./leased_migrations.ts";
import { literal } from "./literals.ts";
import { Violation } from "./violation.ts";
import { isLargerSql } from "./merging.ts";

interface LastAccepted {
  readonly nonce: string;
  readonly epoch: number;
  readonly number: number;
  /** True once a revocation, a migration or the first leased batch has closed the epoch. */
  readonly isClosed?: boolean;
}

/** The write lease: the waiting origins with the holder first, and the number of requests that have joined the queue. */
interface LeaseQueue {
  readonly waiting: readonly { readonly origin: string; readonly ticket: number }[];
  readonly requests: number;
  /** The ticket whose migration has been announced and has not ended. */
  readonly migrating?: number | undefined;
}

/** A shard's acceptance state after a message, and the changes that the message applies. */
export interface MessageOutcome {
  readonly origin: string;
  readonly seen: ReadonlyMap<string, LastAccepted>;
  readonly lease: LeaseQueue;
  /** The origin of each leased batch so far. */
  readonly leasedBatches: readonly string[];
  /** The parts of incomplete batches, by origin. */
  readonly parts: ReadonlyMap<string, readonly BatchPart[]>;
  /** The entries that take effect at this message, in order. */
  readonly entries: readonly Entry[];
  /** The ID of the image that the message commits. */
  readonly image?: number;
  /** Set if the message is a repair request. `table` is the table's original name. */
  readonly request?: { readonly id: string; readonly table: string };
}

interface BatchPart {
  readonly frame: Uint8Array;
  readonly continues: boolean;
}

/** Pseudo-tables, whose messages are encoded like rows. */
const PSEUDO_TABLES = [CONFLICT_SHAPE.table, VERIFY_SHAPE.table];

/** The prefix of the synthetic stamps of rows in a repair range, which no trigger captured. */
export const RANGE_STAMP_PREFIX = "range ";

const EMPTY_OUTCOME: MessageOutcome = {
  origin: "",
  seen: new Map(),
  lease: { waiting: [], requests: 0 },
  leasedBatches: [],
  parts: new Map(),
  entries: [],
};

/** Returns the lease after an accepted message. A revocation or a migration also closes epochs in `seen`. */
function advanceLease(
  lease: LeaseQueue,
  origin: string,
  record: LeaseRecord | undefined,
  seen: Map<string, LastAccepted>,
): LeaseQueue {
  const { waiting, requests, migrating } = lease;
  const [holder, ...rest] = waiting;
  if (record?.kind === "migrated" && holder?.origin === origin) return { waiting, requests };
  if (record?.kind === "migrate" && holder?.origin === origin && migrating !== holder.ticket) {
    for (const [other, state] of seen) if (other !== origin) seen.set(other, { ...state, isClosed: true });
    return { ...lease, migrating: holder.ticket };
  }
  const others = waiting.filter((one) => one.origin !== origin);
  if (record?.kind === "release") return { ...lease, waiting: others };
  if (record?.kind === "request" && others.length === waiting.length) {
    return { ...lease, waiting: [...waiting, { origin, ticket: requests + 1 }], requests: requests + 1 };
  }
  if (record?.kind !== "revoke" || record.ticket !== holder?.ticket) return lease;
  seen.set(holder.origin, { ...seen.get(holder.origin)!, isClosed: true });
  return { waiting: rest, requests };
}

/** Implements the acceptance rule, and determines which entries take effect at each message. */
export class StreamModel {
  private readonly outcomes = new Map<StoredMessage, MessageOutcome>();

  /** The entries that each image stands for, by its ID. */
  readonly images = new Map<number, readonly Entry[]>();
  /** Maps a shard and a transaction to the stamps that the transaction wrote on that shard. */
  private readonly batches = new Map<string, string>();
  private readonly states = new Map<string, number>();
  /** Caches table dumps for all nodes, by query and then by table state and pending entries. */
  private readonly texts = new Map<string, Map<string, string>>();

  /**
   * @param checksAtomicity whether each transaction must be in one batch. This does not hold with schema changes,
   * because Marmot logs rows again when it recreates triggers.
   */
  constructor(
    private readonly entries: Entries,
    private readonly checksAtomicity: boolean,
    /** Returns a table's name before any rename. */
    private readonly originalName: (table: string) => string,
  ) {}

  getOutcome(stored: StoredMessage | undefined): MessageOutcome {
    if (stored === undefined) return EMPTY_OUTCOME;
    const waiting: StoredMessage[] = [];
    let at: StoredMessage | undefined = stored;
    for (; at !== undefined && !this.outcomes.has(at); at = at.previous) waiting.push(at);
    let before = at === undefined ? EMPTY_OUTCOME : this.outcomes.get(at)!;
    for (const next of waiting.reverse()) this.outcomes.set(next, before = this.computeOutcome(next, before));
    return before;
  }

  /**
   * Returns the ID of the table state that results from applying an entry. Nodes that apply the same entries get the
   * same ID.
   */
  stateAfter(state: number, entry: Entry): number {
    const transition = `${state} ${describeEffect(entry)}`;
    let after = this.states.get(transition);
    if (after === undefined) this.states.set(transition, after = this.states.size + 1);
    return after;
  }

  getDumpCache(sql: string): Map<string, string> {
    let texts = this.texts.get(sql);
    if (texts === undefined) this.texts.set(sql, texts = new Map());
    return texts;
  }

  private computeOutcome(stored: StoredMessage, before: MessageOutcome): MessageOutcome {
    const message = decodeMessage(stored.data);
    const { kind, origin, nonce, epoch, number, last, continues, frame, basis, lease: record } = message;
    const seen = before.seen.get(origin) ?? { nonce: "", epoch: 0, number: 0 };
    const higher = epoch > seen.epoch && number === 1;
    const next = epoch === seen.epoch && nonce === seen.nonce && number === seen.number + 1 && !seen.isClosed;
    const { request: _, image: __, ...rest } = before;
    const isStale = basis !== undefined && before.leasedBatches.slice(basis).some((holder) => holder !== origin);
    if ((!higher && !next) || isStale) return { ...rest, origin, entries: [] };
    const parts = new Map(before.parts);
    const batchParts = [...(higher ? [] : parts.get(origin) ?? []), { frame, continues }];
    parts.delete(origin);
    if (!last) parts.set(origin, batchParts);
    const after = new Map(before.seen).set(origin, { nonce, epoch, number });
    const isLeasedBatch = basis !== undefined && before.lease.waiting[0]?.origin === origin;
    const leasedBatches = isLeasedBatch ? [...before.leasedBatches, origin] : before.leasedBatches;
    for (const [other, state] of isLeasedBatch && leasedBatches.length === 1 ? before.seen : []) {
      if (other !== origin) after.set(other, { ...state, isClosed: true });
    }
    const lease = advanceLease(before.lease, origin, record, after);
    const accepted = { origin, seen: after, lease, leasedBatches, parts };
    const payload = () => concatBytes(batchParts.map((part) => part.frame));
    if (last && kind === "question") {
      const { head } = decodePayload(payload(), isRepairRequest);
      return { ...accepted, entries: [], request: { id: head.id, table: this.originalName(head.shape.table) } };
    }
    if (kind === "image" && record?.kind === "migrated") {
      const image = decodeChunk(frame).id;
      return { ...accepted, image, entries: this.images.get(image)! };
    }
    if (last && kind === "range") return { ...accepted, entries: this.decodeRange(stored, origin, payload()) };
    const entries = last && kind === "changes" ? this.decodeBatch(batchParts) : [];
    if (basis === undefined && leasedBatches.length > 0 && entries.length > 0) {
      throw new Violation("lease: rows without a basis follow a leased batch");
    }
    if (this.checksAtomicity) this.requireSingleBatch(stored.shard, entries);
    return { ...accepted, entries };
  }

  /**
   * Returns the rows of a repair range, except those that another node was the last to change since the repair request.
   * The patches since the request are applied on top.
   */
  private decodeRange({ previous, sequence }: StoredMessage, origin: string, payload: Uint8Array): Entry[] {
    const { head, body } = decodePayload(payload, isRepairRange);
    const rows = decodeFrame(body).flatMap(({ table, columns, key, changes }) =>
      changes.map(({ op, values }, index): Entry => {
        const names = op === 3 ? key.map((column) => columns[column]!) : columns;
        const change = { op, columns: names, values: values.map(literal), transaction: 0, order: -1 };
        return {
          ...change,
          stamp: `${RANGE_STAMP_PREFIX}${sequence}.${index}`,
          table: `__marmot__${table}_change_log`,
        };
      })
    );
    const lastWriters = new Map<string, string>();
    const patches: Entry[] = [];
    for (let at = previous; at !== undefined; at = at.previous) {
      const { entries, request, origin: writer } = this.getOutcome(at);
      if (request?.id === head.id) {
        return rows.filter((row) => (lastWriters.get(this.identifyRow(row)) ?? origin) === origin).map((row) =>
          patches.filter((patch) => this.identifyRow(patch) === this.identifyRow(row)).reduce(applyPatch, row)
        );
      }
      patches.unshift(...entries.filter(({ patch }) => patch !== undefined));
      for (const entry of entries) {
        if (entry.patch !== undefined || entry.isWithdrawn) continue;
        if (!lastWriters.has(this.identifyRow(entry))) lastWriters.set(this.identifyRow(entry), writer);
      }
    }
    throw new Violation("a repair range has no matching request");
  }

  private identifyRow({ table, columns, values }: Entry): string {
    const name = parseLogName(table) ?? table;
    return `${this.originalName(name)} ${values[columns.indexOf("id")]}`;
  }

  /** Checks that a transaction's writes on a shard are in a single batch (I4). */
  private requireSingleBatch(shard: number, entries: readonly Entry[]): void {
    const batches = new Map<number, Map<string, string>>();
    for (const { transaction, table, stamp, patch } of entries) {
      if (transaction === 0) continue;
      const tables = batches.get(transaction) ?? new Map<string, string>();
      // A delete may have withdrawn a patch before its batch is published again.
      if (patch !== undefined && this.entries.get(stamp).op !== 3) {
        batches.set(transaction, tables);
        continue;
      }
      batches.set(transaction, tables.set(table, `${tables.get(table) ?? ""} ${stamp}`));
    }
    for (const [transaction, tables] of batches) {
      // A batch that is published again after a truncation may list its tables in a different order.
      const stamps = [...tables.values()].sort().join(", ");
      const key = `${shard} ${transaction}`;
      if ((this.batches.get(key) ?? stamps) !== stamps) {
        throw new Violation("I4: a transaction is split across batches");
      }
      this.batches.set(key, stamps);
    }
  }

  private decodeBatch(batchParts: readonly BatchPart[]): Entry[] {
    const entries: Entry[] = [];
    let frame: Uint8Array[] = [];
    for (const part of batchParts) {
      frame.push(part.frame);
      if (part.continues) continue;
      entries.push(...this.decodeEntries(concatBytes(frame)));
      frame = [];
    }
    return entries;
  }

  private decodeEntries(frame: Uint8Array): Entry[] {
    return decodeFrame(frame).filter(({ table }) => !PSEUDO_TABLES.includes(table) && !isArticleTable(table)).flatMap((
      { columns, key, changes },
    ) =>
      changes.map(({ op, stamp, values, patch, omitted, isWithdrawn }) => {
        const names = op === 3 ? key.map((index) => columns[index]!) : columns;
        const actions = names.map((name, i) => [name, patch?.[i] ?? "."] as const).filter(([, action]) =>
          action !== "."
        );
        const effect = { patch: patch === undefined ? undefined : new Map(actions), isWithdrawn };
        return this.entries.matchPublished(String(stamp), op, names, values.map(literal), effect, omitted);
      })
    );
  }
}

/** Returns a row of a repair range with a patch applied. Columns are matched by name, and a delete stays a delete. */
function applyPatch(row: Entry, { patch, columns, values }: Entry): Entry {
  if (row.op === 3) return row;
  const patched = row.columns.map((column, index) => {
    const [action, current, value] = [patch!.get(column), row.values[index]!, values[columns.indexOf(column)]!];
    if (action === undefined) return current;
    return action === "=" ? value : `iif(${isLargerSql(value, current)}, ${value}, ${current})`;
  });
  return { ...row, values: patched };
}

function concatBytes(batchParts: readonly Uint8Array[]): Uint8Array {
  const result = new Uint8Array(batchParts.reduce((sum, { length }) => sum + length, 0));
  let at = 0;
  for (const part of batchParts) {
    result.set(part, at);
    at += part.length;
  }
  return result;
}

/** The description of a table that the reference model needs. */
export interface ModelTable {
  readonly name: string;
  readonly columns: readonly string[];
  readonly key: readonly string[];
  readonly keyCollate: string;
}

interface ShadowTable {
  readonly table: ModelTable;
  /** Identifies the accepted entries that the table contains. See `StreamModel.stateAfter`. */
  state: number;
  /** Accepted entries that are not yet in the database. They are applied only when the table is read. */
  readonly waiting: Entry[];
}

/** The reference model's in-memory database for one node. */
export class ShadowDatabase {
  private readonly db = new DatabaseSync(":memory:", { enableForeignKeyConstraints: false });
  private readonly tables: ReadonlyMap<string, ShadowTable>;
  private readonly statements = new Map<string, StatementSync>();
  /** The last applied message, by shard. */
  readonly at: (StoredMessage | undefined)[];

  constructor(
    sql: readonly string[],
    tables: readonly ModelTable[],
    shards: number,
    private readonly model: StreamModel,
  ) {
    this.db.exec(sql.join(";\n"));
    for (const { name, columns } of tables) this.db.exec(`CREATE TEMP TABLE saved_${name}(${columns})`);
    this.tables = new Map(tables.map((table) => [table.name, { table, state: 0, waiting: [] }]));
    this.at = new Array(shards).fill(undefined);
  }

  /** Applies the accepted messages up to `target`, which must not precede the current position. */
  advance(shard: number, target: StoredMessage | undefined): void {
    const messages: StoredMessage[] = [];
    let at = target;
    while (at !== undefined && at !== this.at[shard]) {
      messages.push(at);
      at = at.previous;
    }
    if (at !== this.at[shard]) {
      const [from, to] = [this.at[shard]?.sequence, target?.sequence];
      throw new Violation(`a cursor on shard ${shard} moved from ${from} to ${to}, which does not follow it`);
    }
    for (const stored of messages.reverse()) {
      for (const entry of this.model.getOutcome(stored).entries) {
        const known = this.tables.get(entry.table);
        if (known === undefined) continue;
        known.state = this.model.stateAfter(known.state, entry);
        known.waiting.push(entry);
      }
    }
    this.at[shard] = target;
  }

  /** Runs each table's query on the accepted state with the pending entries applied on top. */
  dumpWithPending(pending: readonly Entry[], sqls: ReadonlyMap<string, string>): string[] {
    return [...sqls].map(([name, sql]) => {
      const shadow = this.tables.get(name)!;
      const overlay = pending.filter(({ table }) => table === name);
      const cacheKey = overlay.length === 0 ? `${shadow.state}` : `${shadow.state} ${overlay.map(describeEffect)}`;
      const texts = this.model.getDumpCache(sql);
      let text = texts.get(cacheKey);
      if (text === undefined) texts.set(cacheKey, text = this.read(shadow, overlay, sql));
      return text;
    });
  }

  private read({ table, waiting }: ShadowTable, overlay: readonly Entry[], sql: string): string {
    for (const entry of waiting.splice(0)) this.applyEntry(table, entry);
    if (overlay.length > 0) this.prepareCached("SAVEPOINT pending").run();
    for (const entry of overlay) this.applyEntry(table, entry);
    const text = String(Object.values(this.prepareCached(sql).get()!)[0]);
    if (overlay.length > 0) {
      this.prepareCached("ROLLBACK TO pending").run();
      this.prepareCached("RELEASE pending").run();
    }
    return text;
  }

  close(): void {
    this.db.close();
  }

  private applyEntry(table: ModelTable, entry: Entry): void {
    let statements = entryStatements.get(entry);
    if (statements === undefined) entryStatements.set(entry, statements = buildStatements(table, entry));
    for (const { sql, values } of statements) this.prepareCached(sql).run(...values);
  }

  private prepareCached(sql: string): StatementSync {
    let statement = this.statements.get(sql);
    if (statement === undefined) this.statements.set(sql, statement = this.db.prepare(sql));
    return statement;
  }
}

interface BoundSql {
  readonly sql: string;
  readonly values: readonly (Uint8Array | bigint)[];
}

/** Caches the statements for each entry, which is applied for several nodes and whenever the pending entries change. */
const entryStatements = new WeakMap<Entry, readonly BoundSql[]>();

function buildStatements({ name, key, keyCollate }: ModelTable, entry: Entry): BoundSql[] {
  const { op, columns, values, patch, isWithdrawn } = entry;
  const bound = new Map(columns.map((column, index) => [column, bindLiteral(values[index]!)]));
  const same = key.map((column) => `${column}${keyCollate} IS ${bound.get(column)!.sql}`).join(" AND ");
  const valuesOf = (names: readonly string[]) => names.flatMap((column) => bound.get(column)!.values);
  const remove = { sql: `DELETE FROM ${name} WHERE ${same}`, values: valuesOf(key) };
  if (op === 3) return [remove];
  if (patch !== undefined) {
    return [...patch].map(([column, action]) => {
      const { sql } = bound.get(column)!;
      const condition = action === ">" ? ` AND ${isLargerSql(values[columns.indexOf(column)]!, column)}` : "";
      return {
        sql: `UPDATE ${name} SET ${column} = ${sql} WHERE ${same}${condition}`,
        values: valuesOf([column, ...key]),
      };
    });
  }
  const terms = columns.map((column) => bound.get(column)!.sql);
  const insert = { sql: `INSERT OR REPLACE INTO ${name}(${columns}) VALUES (${terms})`, values: valuesOf(columns) };
  if (!isWithdrawn) return [remove, insert];
  // The row displaces others as usual, and is then replaced by the row that had its key before, if there was one.
  const save = {
    sql: `INSERT INTO temp.saved_${name} SELECT ${columns} FROM ${name} WHERE ${same}`,
    values: valuesOf(key),
  };
  const restore = [
    `INSERT INTO ${name}(${columns}) SELECT * FROM temp.saved_${name}`,
    `DELETE FROM temp.saved_${name}`,
  ];
  return [save, remove, insert, remove, ...restore.map((sql) => ({ sql, values: [] }))];
}

/**
 * Binds texts, blobs and integers, which have many distinct values, so that they share a prepared statement. Other
 * values are inlined. So are empty blobs and texts, because some drivers bind them as NULL.
 */
function bindLiteral(literal: string): BoundSql {
  const [, text, blob] = /^(?:\(\+CAST\(X'([0-9A-F]+)' AS TEXT\)\)|X'([0-9A-F]+)')$/.exec(literal) ?? [];
  if (text !== undefined) return { sql: "(+CAST(? AS TEXT))", values: [Buffer.from(text, "hex")] };
  if (blob !== undefined) return { sql: "?", values: [Buffer.from(blob, "hex")] };
  return /^-?\d+$/.test(literal) ? { sql: "?", values: [BigInt(literal)] } : { sql: literal, values: [] };
}
