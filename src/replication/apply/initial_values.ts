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
import type { ParkedBatch, ParkedChangeStore } from "../../sqlite/metadata/parked_changes.ts";
import { rejectRowErrors, RowRejectedError } from "../../sqlite/writer/row_rejection.ts";
import { type Change, isIdenticalValue, OP_DELETE, type SqlValue } from "../../wire/change.ts";
import { isCounted } from "../../wire/counted_rows.ts";
import { ASSIGN } from "../../wire/patch.ts";
import { serializeKey } from "../../wire/row_key.ts";
import { CHANGES_PER_STEP } from "./parked_lookahead.ts";
import type { ChangeSource } from "./precedence.ts";
import { extractKey, type LocalTable, type TableMapping, type WriteTarget } from "./table_mapping.ts";
import type { ApplyTransaction, TransactionRunner } from "./transaction.ts";

export class InitialValues {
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

/** Compares one table's initial entries with its parked changes, in bounded steps. */
class TableComparison {
  /** The initial entries of each row, by canonical key. */
  private readonly rows = new Map<string, number[]>();
  /** The seed entry that holds each UNIQUE value. */
  private readonly seedsByUniqueValue = new Map<string, number>();
  private lastIndexedSeq = 0;
  private lastComparedId = 0n;
  /** The entries that the current transaction will delete. */
  private readonly discarded = new Set<number>();

  constructor(
    private readonly name: string,
    private readonly initial: InitialEntries,
    private readonly store: ParkedChangeStore,
    private readonly mapping: TableMapping,
    private readonly getStreamTime: () => number,
  ) {}

  step(runTransaction: TransactionRunner): "done" | "continue" | "aborted" {
    const batches = this.readNextBatches();
    if (batches.length === 0) return "done";
    const resolved = batches.map((batch) => ({ batch, target: this.resolve(batch) }));
    const local = resolved.find(({ target }) => target !== undefined)?.target?.local;
    if (local !== undefined && this.lastIndexedSeq < this.initial.through) {
      rejectRowErrors(local.table.name, () => this.indexEntries(local));
      return "continue";
    }
    let comparedId = this.lastComparedId;
    this.discarded.clear();
    const isCommitted = runTransaction((tx, isOutOfTime) => {
      for (const { batch, target } of resolved) {
        if (target !== undefined) rejectRowErrors(this.name, () => this.compareBatch(tx, batch, target));
        comparedId = batch.id;
        if (isOutOfTime()) break;
      }
      tx.updates.hasWithdrawn = true;
    });
    local?.pending.clear();
    if (isCommitted) this.lastComparedId = comparedId;
    return isCommitted ? "continue" : "aborted";
  }

  private readNextBatches(): ParkedBatch[] {
    const batches: ParkedBatch[] = [];
    let changes = 0;
    for (const batch of this.store.iterateAfter(this.lastComparedId, this.name)) {
      batches.push(batch);
      if ((changes += batch.tables[0]!.changes.length) >= CHANGES_PER_STEP) break;
    }
    return batches;
  }

  /** Returns undefined unless the batch is from another node, fits the schema and identifies rows by the local key. */
  private resolve({ origin, tables, originSchemaKnown }: ParkedBatch): WriteTarget | undefined {
    if (origin === this.mapping.installed.nodeId) return undefined;
    const target = this.mapping.resolve(tables[0]!, originSchemaKnown);
    if (target.kind !== "write" || fold(target.local.table.name) !== this.name) return undefined;
    return target.mapping.translator === undefined && !isCounted(target.local.table) ? target : undefined;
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

  private compareBatch(tx: ApplyTransaction, { origin, tables }: ParkedBatch, target: WriteTarget): void {
    const { local, mapping } = target;
    const source = { node: origin, time: this.getStreamTime() };
    for (const change of tables[0]!.changes) {
      if (change.isWithdrawn) continue;
      const row = serializeKey(extractKey(change, mapping), local.table.collations);
      const entries = this.readEntries(local, this.rows.get(row) ?? []);
      if (entries.some(({ classification }) => classification?.kind !== "patch") || entries.length === 0) {
        this.withdrawRows(tx, change, entries, target, source);
      } else if (change.op !== OP_DELETE) this.withdrawColumns(tx, change, entries, target, source);
    }
  }

  /** Reads those of the entries that are still pending. */
  private readEntries({ log }: LocalTable, seqs: readonly number[]): ClassifiedEntry[] {
    return seqs.filter((seq) => !this.discarded.has(seq)).flatMap((seq) => [...log.readEntries(seq - 1, seq)]);
  }

  /**
   * Withdraws the seed rows whose key or UNIQUE value a change takes. In an existing table, a whole row may instead be a
   * user's write, so it is withdrawn only if the change writes exactly the same row.
   */
  private withdrawRows(
    tx: ApplyTransaction,
    { op, patch, values }: Change,
    entries: readonly ClassifiedEntry[],
    { local, mapping }: WriteTarget,
    source: ChangeSource,
  ): void {
    // The local values would remain in the columns that the change does not set, and only on this node.
    if (patch !== undefined || op !== OP_DELETE && mapping.carried.columns.length < local.table.columns.length) return;
    const winner = op === OP_DELETE ? undefined : local.writer.mergeRow(undefined, mapping.carried, values);
    const { after, seedsThrough } = this.initial;
    const yields = (entry: ClassifiedEntry) =>
      entry.seq <= seedsThrough || entry.seq > after && entry.op !== OP_DELETE && isSameRow(entry.values, winner);
    const withdraw = (kind: "update/delete" | "update/update" | "displaced", { seq, values }: ClassifiedEntry) => {
      tx.conflictRecorder.recordLostUpdates(kind, { winner, loser: values, seq }, source, local);
      this.discard(tx, local, seq);
    };
    if (entries.every(yields)) {
      for (const entry of entries) withdraw(op === OP_DELETE ? "update/delete" : "update/update", entry);
    }
    if (this.seedsByUniqueValue.size === 0) return;
    for (const value of local.pending.encodeUniqueValues(winner, mapping.displaces)) {
      const seq = this.seedsByUniqueValue.get(value);
      for (const seed of this.readEntries(local, seq === undefined ? [] : [seq])) withdraw("displaced", seed);
    }
  }

  /** Removes the added columns that a change sets from a row's patches. */
  private withdrawColumns(
    tx: ApplyTransaction,
    { patch, values }: Change,
    entries: readonly ClassifiedEntry[],
    { local, mapping: { carried } }: WriteTarget,
    source: ChangeSource,
  ): void {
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

function isSameRow(row: readonly SqlValue[], other: readonly (SqlValue | undefined)[] | undefined): boolean {
  return other !== undefined && row.every((value, column) => isIdenticalValue(value, other[column] ?? null));
}
