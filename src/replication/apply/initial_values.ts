/**
 * Withdraws a local migration's initial values where parked changes set the same data. Otherwise a node that migrates
 * late would publish its backfill and seed rows after the edits that users have made on other nodes, and reset them.
 *
 * This runs after the installation, before anything is published or a parked change is applied. It changes only
 * entries. The parked changes then correct the rows. See docs/internals/schema.md.
 */
import type { Database } from "../../core/database_interface.ts";
import type { ClassifiedEntry } from "../../sqlite/changelog/change_log.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import {
  clearInitialEntries,
  type InitialEntries,
  readInitialEntries,
} from "../../sqlite/changelog/initial_entries.ts";
import type { ConflictKind } from "../../sqlite/metadata/conflicts.ts";
import type { ParkedBatch, ParkedChangeStore } from "../../sqlite/metadata/parked_changes.ts";
import { rejectRowErrors, RowRejectedError } from "../../sqlite/writer/row_rejection.ts";
import { type Change, isEqual, isIdenticalValue, OP_DELETE, OP_UPDATE } from "../../wire/change.ts";
import { isCounted } from "../../wire/counted_rows.ts";
import { ASSIGN } from "../../wire/patch.ts";
import { serializeKey } from "../../wire/row_key.ts";
import type { LostUpdates } from "./conflict_recorder.ts";
import { CHANGES_PER_STEP } from "./parked_lookahead.ts";
import type { ChangeSource } from "./precedence.ts";
import { extractKey, type LocalTable, type TableMapping, type WriteTarget } from "./table_mapping.ts";
import type { ApplyTransaction, TransactionRunner } from "./transaction.ts";

/** A row with more entries keeps its values. Each parked change reads its row's entries, which would be quadratic. */
const MAX_ENTRIES_PER_ROW = 16;

export class InitialValues {
  readonly mayCollide: boolean;
  /** The tables that remain to be compared, or undefined if the database has no record. */
  private remaining: TableComparison[] | undefined;

  /** @param getStreamTime returns the time of the newest applied message, in milliseconds since the Unix epoch */
  constructor(
    private readonly db: Database,
    store: ParkedChangeStore,
    mapping: TableMapping,
    getStreamTime: () => number,
  ) {
    const tables = [...readInitialEntries(db)];
    this.mayCollide = tables.some(([, { mayCollide }]) => mayCollide);
    if (tables.length === 0) return;
    this.remaining = tables.map(([name, entries]) => new TableComparison(name, entries, store, mapping, getStreamTime));
  }

  /** While this is true, nothing may be published, because a published entry can no longer be changed. */
  get isPending(): boolean {
    return this.remaining !== undefined;
  }

  /** Runs at most one transaction. Returns false if it was aborted. */
  step(runTransaction: TransactionRunner): boolean {
    const [table] = this.remaining!;
    if (table === undefined) {
      if (runTransaction(() => clearInitialEntries(this.db))) this.remaining = undefined;
      return !this.isPending;
    }
    try {
      const result = table.step(runTransaction);
      if (result === "done") this.remaining!.shift();
      return result !== "aborted";
    } catch (error) {
      if (!(error instanceof RowRejectedError)) throw error;
      // The same row will keep the table parked, which is reported. Other tables must be able to publish.
      this.remaining!.shift();
      return true;
    }
  }
}

/** The transaction and table of a parked batch, and the node that made it. */
interface Context extends WriteTarget {
  readonly tx: ApplyTransaction;
  readonly source: ChangeSource;
}

/** Compares one table's initial entries with its parked changes, in bounded steps. */
class TableComparison {
  /** The initial entries of each row, by canonical key. */
  private readonly rows = new Map<string, number[]>();
  /** The seed entry that holds each UNIQUE value. */
  private readonly seedsByUniqueValue = new Map<string, number>();
  /** The last parked batch in which this node changed each row, and the last in which it inserted or deleted it. */
  private readonly ownChanges = new Map<string, { readonly changedIn: bigint; readonly replacedIn: bigint }>();
  /** The rows whose entries equal a parked row, but may be a user's write. See `withdrawRows`. */
  private readonly matchedRows = new Set<string>();
  /** Later batches are not compared, because under steady remote writes the comparison would never end. */
  private readonly lastId: bigint;
  private lastIndexedSeq = 0;
  private lastOwnId = 0n;
  private lastReadId = 0n;
  /** The batches that have been read but not compared yet. */
  private batches: ParkedBatch[] = [];
  /** The entries that the current transaction will delete. */
  private readonly discarded = new Set<number>();

  constructor(
    private readonly name: string,
    private readonly initial: InitialEntries,
    private readonly store: ParkedChangeStore,
    private readonly mapping: TableMapping,
    private readonly getStreamTime: () => number,
  ) {
    this.lastId = store.getNewestId(name);
  }

  step(runTransaction: TransactionRunner): "done" | "continue" | "aborted" {
    if (this.batches.length === 0) this.readBatches();
    if (this.batches.length === 0) return "done";
    const targets = this.batches.map((batch) => this.isOwn(batch) ? undefined : this.resolve(batch));
    const local = targets.find((target) => target !== undefined)?.local;
    if (local !== undefined && this.lastIndexedSeq < this.initial.through) {
      rejectRowErrors(this.name, () => this.indexEntries(local));
      return "continue";
    }
    if (!this.indexOwnChanges()) return "continue";
    let compared = 0;
    this.discarded.clear();
    const isCommitted = runTransaction((tx, isOutOfTime) => {
      for (const target of targets) {
        const batch = this.batches[compared++]!;
        if (target !== undefined) rejectRowErrors(this.name, () => this.compareBatch(tx, batch, target));
        if (isOutOfTime()) break;
      }
      tx.updates.hasWithdrawn = true;
    });
    local?.pending.clear();
    if (isCommitted) this.batches = this.batches.slice(compared);
    return isCommitted ? "continue" : "aborted";
  }

  private readBatches(): void {
    let changes = 0;
    for (const batch of this.store.iterateAfter(this.lastReadId, this.name)) {
      if (batch.id > this.lastId || changes >= CHANGES_PER_STEP) break;
      this.batches.push(batch);
      this.lastReadId = batch.id;
      changes += batch.tables[0]!.changes.length;
    }
  }

  private isOwn({ origin }: ParkedBatch): boolean {
    return origin === this.mapping.installed.nodeId;
  }

  /** Returns undefined unless the batch fits the schema and identifies rows by the local key. */
  private resolve({ tables, originSchemaKnown }: ParkedBatch): WriteTarget | undefined {
    const target = this.mapping.resolve(tables[0]!, originSchemaKnown);
    if (target.kind !== "write" || fold(target.local.table.name) !== this.name) return undefined;
    return target.mapping.translator === undefined && !isCounted(target.local.table) ? target : undefined;
  }

  /** Indexes some of this node's parked changes, which grow until none is in flight. Returns true if that was all. */
  private indexOwnChanges(): boolean {
    const newest = this.store.getNewestId(this.name);
    let count = 0;
    for (const batch of this.store.iterateAfter(this.lastOwnId, this.name, this.mapping.installed.nodeId)) {
      if (count >= CHANGES_PER_STEP) return false;
      const target = this.resolve(batch);
      for (const change of target === undefined ? [] : batch.tables[0]!.changes) {
        const row = serializeKey(extractKey(change, target!.mapping), target!.local.table.collations);
        const replacedIn = change.op === OP_UPDATE ? this.ownChanges.get(row)?.replacedIn ?? 0n : batch.id;
        this.ownChanges.set(row, { changedIn: batch.id, replacedIn });
      }
      count += batch.tables[0]!.changes.length;
      this.lastOwnId = batch.id;
    }
    this.lastOwnId = newest;
    return true;
  }

  private indexEntries({ log, table, writer, pending }: LocalTable): void {
    const after = Math.max(this.lastIndexedSeq, (log.lowest() ?? Infinity) - 1);
    const to = Math.min(this.initial.through, after + CHANGES_PER_STEP);
    // Read all entries first, so that an error leaves the index unchanged.
    const entries = [...after < to ? log.readEntries(after, to) : []].map(({ seq, values }) => ({
      seq,
      key: writer.extractKey(values),
      uniques: seq <= this.initial.seedsThrough ? pending.encodeUniqueValues(values) : [],
    }));
    for (const { seq, key, uniques } of entries) {
      // Several rows can share a key that contains NULL.
      if (key.includes(null)) continue;
      const row = serializeKey(key, table.collations);
      if (this.rows.get(row)?.push(seq) === undefined) this.rows.set(row, [seq]);
      for (const value of uniques) this.seedsByUniqueValue.set(value, seq);
    }
    this.lastIndexedSeq = to;
  }

  /** A change that precedes one of this node's own does not decide the row's final values, so nothing yields to it. */
  private compareBatch(tx: ApplyTransaction, { id, origin, tables }: ParkedBatch, target: WriteTarget): void {
    const { local, mapping } = target;
    const context = { ...target, tx, source: { node: origin, time: this.getStreamTime() } };
    for (const change of tables[0]!.changes) {
      if (change.isWithdrawn) continue;
      const row = serializeKey(extractKey(change, mapping), local.table.collations);
      const seqs = this.rows.get(row) ?? [];
      const entries = seqs.length > MAX_ENTRIES_PER_ROW ? [] : this.readEntries(local, seqs);
      const { changedIn = 0n, replacedIn = 0n } = this.ownChanges.get(row) ?? {};
      if (entries.some(({ classification }) => classification?.kind !== "patch")) {
        if (id > changedIn) this.withdrawRows(context, change, row, entries);
      } else if (entries.length > 0 && change.op !== OP_DELETE && id > replacedIn) {
        this.withdrawColumns(context, change, entries);
      }
      if (this.seedsByUniqueValue.size > 0) this.withdrawDisplacedSeeds(context, change);
    }
  }

  /** Reads those of the entries that are still pending. */
  private readEntries({ log }: LocalTable, seqs: readonly number[]): ClassifiedEntry[] {
    return seqs.filter((seq) => !this.discarded.has(seq)).flatMap((seq) => [...log.readEntries(seq - 1, seq)]);
  }

  /**
   * Withdraws a seed row that a change replaces or deletes. In an existing table, a whole row may instead be a user's
   * write, so it yields only once a change has written exactly the same row. If it has no value in an added column,
   * Marmot cannot tell which it is. It then yields only to a later change, and is logged.
   */
  private withdrawRows(context: Context, change: Change, row: string, entries: readonly ClassifiedEntry[]): void {
    const { local, mapping: { carried } } = context;
    const { after, seedsThrough } = this.initial;
    const { op, patch, values } = change;
    const winner = op === OP_DELETE ? undefined : local.writer.mergeRow(undefined, carried, values);
    // Otherwise local values would remain in the columns that the change does not set, and only on this node.
    const setsRow = patch === undefined && (op === OP_DELETE || carried.columns.length === local.table.columns.length);
    const written = winner?.map((value) => value ?? null);
    const isSame = entries.every((entry) => entry.op !== OP_DELETE && isEqual(entry.values, written));
    const isMatch = setsRow && isSame && entries[0]!.seq > after;
    if (isMatch) this.matchedRows.add(row);
    const yields = setsRow && entries.at(-1)!.seq <= seedsThrough ||
      (isMatch ? this.hasInitialValue(local, entries[0]!.seq) : this.matchedRows.has(row) && !isSame);
    const kind = op === OP_DELETE ? "update/delete" : "update/update";
    for (const entry of yields ? entries : []) this.withdrawRow(context, kind, entry, winner);
  }

  private hasInitialValue({ log, table }: LocalTable, seq: number): boolean {
    return table.columns.some((column, index) =>
      this.initial.columns.includes(fold(column)) && !log.hasValue(seq, index, table.defaults[index]!)
    );
  }

  /** Withdraws the seed rows whose UNIQUE value a change gives to another row, as happens with random keys. */
  private withdrawDisplacedSeeds(context: Context, { op, patch, values }: Change): void {
    const { local, mapping: { carried, displaces } } = context;
    if (patch !== undefined || op === OP_DELETE || carried.columns.length < local.table.columns.length) return;
    const winner = local.writer.mergeRow(undefined, carried, values);
    const seqs = local.pending.encodeUniqueValues(winner, displaces).flatMap((v) =>
      this.seedsByUniqueValue.get(v) ?? []
    );
    for (const seed of this.readEntries(local, [...new Set(seqs)])) {
      this.withdrawRow(context, "displaced", seed, winner);
    }
  }

  private withdrawRow(
    context: Context,
    kind: ConflictKind,
    entry: ClassifiedEntry,
    winner: LostUpdates["winner"],
  ): void {
    const { tx, local, source } = context;
    tx.conflictRecorder.recordLostUpdates(kind, { winner, loser: entry.values, seq: entry.seq }, source, local);
    this.discard(tx, local, entry.seq);
  }

  /** Removes the added columns that a change sets from a row's patches. */
  private withdrawColumns(context: Context, { patch, values }: Change, entries: readonly ClassifiedEntry[]): void {
    const { tx, local, source, mapping: { carried } } = context;
    const { log, table } = local;
    const loser = entries.at(-1)!;
    const winner = [...loser.values];
    const withdrawals = entries.map((entry) => {
      const { seq, before, classification } = entry;
      const columns = log.columnsAddedAfter(seq).filter((column) => {
        const index = carried.valueIndexes[carried.columns.indexOf(column)];
        if (index === undefined || !this.initial.columns.includes(fold(table.columns[column]!))) return false;
        if (classification?.kind !== "patch" || classification.patch[column] !== ASSIGN) return false;
        // A whole row also carries a column that nobody has written. The before-image holds that default.
        const isSet = patch === undefined
          ? !isIdenticalValue(values[index]!, before![column]!)
          : patch[index] === ASSIGN;
        if (isSet) winner[column] = values[index]!;
        return isSet;
      });
      return { entry, columns };
    });
    tx.conflictRecorder.recordLostUpdates(
      "update/update",
      { winner, loser: loser.values, seq: loser.seq },
      source,
      local,
    );
    for (const { entry: { seq, before, values }, columns } of withdrawals) {
      if (columns.length === 0) continue;
      const isEmptied = values.every((value, i) => columns.includes(i) || isIdenticalValue(value, before![i]!));
      if (isEmptied) this.discard(tx, local, seq);
      else log.removeFromPatch(seq, columns);
    }
  }

  private discard(tx: ApplyTransaction, { log }: LocalTable, seq: number): void {
    this.discarded.add(seq);
    tx.discardEntries(log, [seq]);
  }
}
