/** Holds the state of one apply transaction, which may span several shards. It is discarded on rollback. */
import type { Delivery, LastAccepted } from "../../wire/acceptance.ts";
import { type Change, OP_DELETE, replacesRow, type SqlValue } from "../../wire/change.ts";
import type { ChangeLog } from "../../sqlite/changelog/change_log.ts";
import type { Cursor } from "../../sqlite/metadata/cursors.ts";
import { isAutoincrement } from "../../sqlite/metadata/id_partitions.ts";
import type { ConflictRecorder, LostUpdates } from "./conflict_recorder.ts";
import type { ControlEvent } from "./control_events.ts";
import { type NewerChanges, rejectRowErrors } from "./row_applier.ts";
import { type ColumnMapping, extractKey, type LocalTable, translateChanges } from "./table_mapping.ts";
import { type BatchConflicts, type ChangeSource, describeLostPatch, type Winner } from "./parked_conflicts.ts";
import { RowCounters } from "./row_counters.ts";
import { mergeChanges, type MergeContext } from "./column_merger.ts";
import type { PendingUpdates } from "./pending_updates.ts";

/**
 * The number of acknowledged entries that are collected and deleted together. Deleting one takes 0.4 µs, or about 20 µs
 * if it is large. With one shard, the entries of a message are neighbors in the log. With several, neighbors are spread
 * over the messages of all shards, so more are collected.
 */
const DELETE_BATCH_ENTRIES = 500;
const SHARDED_DELETE_BATCH_ENTRIES = 2_000;

const NO_CHANGES: NewerChanges = { openColumns: () => undefined, hasUniqueValueOf: () => false };

/** A shard's progress within one transaction. */
export class ShardProgress {
  messages = 0;
  last: Delivery | undefined;
  cursor: Cursor | undefined;
  /** The last accepted message of each origin. */
  readonly lastAccepted = new Map<string, LastAccepted>();
}

/** A batch that has been applied only up to and including the stored part with the ID `part`. */
export interface SplitBatch {
  readonly shard: number;
  /** The batch's last message. */
  readonly delivery: Delivery;
  readonly part: bigint;
}

interface ApplyCallbacks extends Omit<MergeContext, "pending" | "lacksRows" | "republish"> {
  /** Called before a change displaces a row that has pending patches. */
  readonly onPatchesDisplaced: (lost: LostUpdates) => void;
  /** Called before a change displaces any other row. */
  readonly onOtherDisplaced?: NewerChanges["onDisplace"];
}

/** A remote insert that withdraws pending updates. */
interface WinningInsert {
  readonly row: readonly (SqlValue | undefined)[];
  readonly onWithdrawn: (lost: LostUpdates) => void;
}

export class ApplyTransaction {
  split: SplitBatch | undefined;
  /** The number of changes applied, including superseded changes. */
  changes = 0;
  readonly rowCounters = new RowCounters();
  /** The names of the tables to which changes were applied. */
  readonly writtenTables = new Set<string>();
  readonly events: ControlEvent[] = [];
  /**
   * Keeps later messages out of the transaction. Set by a verification request, because tables are read at its stream
   * position, and by a withdrawal, because later messages were matched against the entries before it.
   */
  mustCommit = false;
  /** The progress of each shard whose cursor moves. */
  readonly shards = new Map<number, ShardProgress>();
  /** The logs that had entries acknowledged. After `finish`, each maps to its oldest remaining entry, if any. */
  readonly acknowledged = new Map<ChangeLog, number | undefined>();
  /**
   * Acknowledged entries that have not been deleted yet. They must be deleted before a row can be considered pending.
   */
  private readonly deletions = new Map<ChangeLog, number[]>();
  private deletionCount = 0;
  private readonly deleteBatchSize: number;
  /** The last result of `findNewestPending`. */
  private lastLookup: { readonly key: readonly SqlValue[]; readonly seq: number | undefined } | undefined;
  /** Deferred calls that record the conflicts of parked changes. */
  private readonly deferredConflicts: (() => void)[] = [];
  /** Caches each table's oldest pending entry until the next deletion. */
  private readonly oldest = new Map<LocalTable, number>();
  /** Caches each table's pending entries. The value is undefined for a table without any. */
  private readonly pending = new Map<LocalTable, NewerChanges | undefined>();

  constructor(shardCount: number, readonly conflictRecorder: ConflictRecorder, readonly updates: PendingUpdates) {
    this.deleteBatchSize = shardCount > 1 ? SHARDED_DELETE_BATCH_ENTRIES : DELETE_BATCH_ENTRIES;
    conflictRecorder.begin();
  }

  /** Moves a shard's progress past a message. */
  advance(shard: number, progress: ShardProgress, delivery: Delivery): void {
    progress.messages++;
    progress.last = delivery;
    this.shards.set(shard, progress);
  }

  /** Schedules the deletion of local entries that have been read back from the stream. */
  acknowledge(log: ChangeLog, seqs: readonly number[]): void {
    const scheduled = this.deletions.get(log);
    if (scheduled === undefined) this.deletions.set(log, [...seqs]);
    else for (const seq of seqs) scheduled.push(seq);
    this.deletionCount += seqs.length;
    this.rowCounters.count("out", log.shape.table, seqs.length);
    this.acknowledged.set(log, undefined);
    if (this.deletionCount >= this.deleteBatchSize) this.flushDeletions();
  }

  /**
   * Applies newly received changes. Pending entries take precedence.
   * @param source given for remote and replayed changes, which are recorded as conflicts if they are superseded
   * @throws RowRejectedError if the table rejects a row
   */
  applyChanges(changes: readonly Change[], local: LocalTable, mapping: ColumnMapping, source?: ChangeSource): void {
    [changes, mapping] = translateChanges(changes, mapping);
    const record = (change: Change, key: readonly SqlValue[], seq: number | undefined) => {
      if (source !== undefined) this.conflictRecorder.recordSuperseded(change, key, seq, source, local, mapping);
    };
    const replaced: LostUpdates[] = [];
    this.applyWithPrecedence(changes, local, mapping, {
      laterParked: undefined,
      onSuperseded: (change, key) => {
        const seq = this.findNewestPending(key, local);
        if (source === undefined) return;
        if (seq !== undefined) this.updates.raise(local, mapping, change, key, seq);
        // A snapshot does not show whether its row was changed concurrently or is only older.
        if (!source.isSnapshot) record(change, key, seq);
      },
      onOverridden: (change, key, cells) => {
        const seq = this.updates.findOverridingEntry(local, change, key, cells, () => this.findOldestPending(local));
        if (seq !== undefined) record(change, key, seq);
      },
      prepareWithdrawal: (change, key) => {
        if (source === undefined) return undefined;
        if (source.precedesRows) {
          return change.op === OP_DELETE ? this.prepareLossRecord(key, local, source) : undefined;
        }
        if (change.op === OP_DELETE) return this.prepareWithdrawal(key, local, source);
        // A replayed insert may be a second copy of the one that created the updated row.
        if (source.isSnapshot || source.isReplayed || !this.mayBeOtherRecord(key, local)) return undefined;
        const row = local.writer.mergeRow(undefined, mapping.carried, change.values);
        return this.prepareWithdrawal(key, local, source, { row, onWithdrawn: (lost) => replaced.push(lost) });
      },
      onPatchesDisplaced: (lost) => {
        if (source === undefined || source.isSnapshot) return;
        this.conflictRecorder.recordLostUpdates("displaced", lost, source, local);
      },
    });
    for (const lost of replaced) rejectRowErrors(local, () => this.updates.settleReplaced(local, mapping, lost));
    this.rowCounters.count("in", local.table.name, changes.length);
  }

  /**
   * Applies parked changes. Pending entries and `laterParked` take precedence. Remote changes that a local change
   * superseded are collected for `recordParkedConflicts`.
   * @throws RowRejectedError if the table rejects a row
   */
  applyParkedChanges(
    changes: readonly Change[],
    local: LocalTable,
    mapping: ColumnMapping,
    { source, superseded, findLaterPatch }: BatchConflicts,
    laterParked?: NewerChanges,
  ): void {
    const [translated, translatedMapping] = translateChanges(changes, mapping);
    const displaced: { key: readonly SqlValue[]; lost: LostUpdates }[] = [];
    this.applyWithPrecedence(translated, local, translatedMapping, {
      laterParked,
      onSuperseded: () => {},
      onOverridden: (change, key, cells) => {
        const seq = this.updates.findOverridingEntry(local, change, key, cells, () => this.findOldestPending(local));
        if (seq === undefined || source === undefined) return;
        this.deferredConflicts.push(() =>
          this.conflictRecorder.recordSuperseded(change, key, seq, source, local, translatedMapping)
        );
      },
      // A pending update may belong to a row that a later parked change inserts again.
      prepareWithdrawal: () => undefined,
      onPatchesDisplaced: (lost) => {
        if (source === undefined) return;
        this.deferredConflicts.push(() => this.conflictRecorder.recordLostUpdates("displaced", lost, source, local));
      },
      onOtherDisplaced: findLaterPatch && ((key, winner) => {
        const patch = findLaterPatch(key, local);
        if (patch === undefined) return;
        displaced.push({ key, lost: { winner, loser: patch.row ?? local.writer.read(key), seq: patch.seq } });
      }),
    });
    if (source === undefined || source.isReplayed) this.updates.checkReapplied(translated, local, translatedMapping);
    // This node's own parked changes were counted as outgoing when they were acknowledged.
    if (source === undefined) return;
    this.rowCounters.count("in", local.table.name, changes.length);
    // The patches still take effect if one of the changes has brought the row back.
    for (const { lost } of displaced.filter(({ key }) => local.writer.read(key) === undefined)) {
      this.deferredConflicts.push(() => this.conflictRecorder.recordLostUpdates("displaced", lost, source, local));
    }
    this.collectSuperseded(changes, local, mapping, source, superseded, laterParked);
  }

  private collectSuperseded(
    changes: readonly Change[],
    local: LocalTable,
    mapping: ColumnMapping,
    source: ChangeSource,
    superseded: BatchConflicts["superseded"],
    laterParked: NewerChanges | undefined,
  ): void {
    if (superseded.size === 0 && this.getPendingChanges(local) === undefined) return;
    for (const change of changes) {
      if (change.isWithdrawn) continue;
      const [key, parked] = [extractKey(change, mapping), superseded.get(change)];
      const removesRow = change.op === OP_DELETE && (parked === undefined || parked.isLocalLoser);
      const winner = removesRow ? this.findLostPatch(key, local) ?? parked : parked;
      const seq = this.findNewestPending(key, local);
      if (seq === undefined && winner !== undefined) {
        this.deferredConflicts.push(() =>
          this.conflictRecorder.recordConflict(change, key, winner, source, local, mapping)
        );
        continue;
      }
      // A later parked change to the same row is recorded instead of this one.
      if (winner === undefined && laterParked?.openColumns(key) !== undefined) continue;
      const isDisplaced = () =>
        this.isDisplaced(change, local, mapping) && (replacesRow(change) || local.writer.read(key) === undefined);
      if (seq !== undefined || isDisplaced()) {
        this.deferredConflicts.push(() =>
          this.conflictRecorder.recordSuperseded(change, key, seq, source, local, mapping)
        );
      }
    }
  }

  /** Describes the newest pending patch of a row that a parked delete removes, if it has one. */
  private findLostPatch(key: readonly SqlValue[], local: LocalTable): Winner | undefined {
    const seq = this.findNewestPatch(key, local);
    const [entry] = seq === undefined ? [] : local.log.read(seq - 1, seq, 1);
    return entry && describeLostPatch(entry.seq, entry.values);
  }

  private findNewestPatch(key: readonly SqlValue[], local: LocalTable): number | undefined {
    const seqs = local.pending.findPatchedColumns(key, () => this.findOldestPending(local)).map(({ seq }) => seq);
    return seqs.length === 0 ? undefined : Math.max(...seqs);
  }

  /** Returns true if a pending row has one of the change's UNIQUE values. Partial rows are not checked. */
  private isDisplaced({ op, values }: Change, local: LocalTable, { carried }: ColumnMapping): boolean {
    if (op === OP_DELETE || carried.columns.length < local.table.columns.length) return false;
    return this.getPendingChanges(local)?.hasUniqueValueOf(local.writer.mergeRow(undefined, carried, values)) === true;
  }

  /**
   * Records the collected conflicts. Call this after all parked changes are applied: a rejected row causes a retry,
   * which would count the conflicts again.
   */
  recordParkedConflicts(): void {
    for (const record of this.deferredConflicts.splice(0)) record();
  }

  private applyWithPrecedence(
    changes: readonly Change[],
    local: LocalTable,
    mapping: ColumnMapping,
    { onPatchesDisplaced, onOtherDisplaced, ...context }: ApplyCallbacks,
  ): void {
    const { updates } = this;
    // Displacements are reported through `pending`, so it is needed even if the table has no pending entries.
    const pending = this.getPendingChanges(local) ?? (onOtherDisplaced && NO_CHANGES);
    const onDisplace: NewerChanges["onDisplace"] = (key, winner) => {
      const seq = this.findNewestPatch(key, local);
      if (seq !== undefined) onPatchesDisplaced({ winner, loser: local.writer.read(key), seq });
      else onOtherDisplaced?.(key, winner);
    };
    this.lastLookup = undefined;
    this.writtenTables.add(local.table.name);
    mergeChanges(changes, local, mapping, {
      ...context,
      pending: pending && { ...pending, onDisplace },
      lacksRows: () => updates.isEmptied(local.table),
      republish: updates.publishes ? (key) => updates.republish(local.table, key) : undefined,
    });
    this.changes += changes.length;
  }

  /**
   * Returns true if a row's pending updates may belong to another record than a remote insert of its key, because nodes
   * can assign the same ID. Updates that only raise `--max` columns are exempt: the larger value wins in any case.
   */
  private mayBeOtherRecord(key: readonly SqlValue[], local: LocalTable): boolean {
    if (!local.table.assignedKey) return false;
    const patched = local.pending.findPatchedColumns(key, () => this.findOldestPending(local));
    const assigns = patched.some(({ isRaised }) => !isRaised) || this.findNewestPending(key, local) !== undefined;
    return assigns && !isAutoincrement(local.table);
  }

  /**
   * Returns a function that withdraws a row's pending updates in favor of a remote delete or `insert`. A delete removes
   * patches, so that they cannot reach a new row with the same key. An insert only marks them, because the new row must
   * be restored if they are already in flight. Returns undefined if the row has no pending update, or if this node has
   * itself inserted or deleted it.
   */
  private prepareWithdrawal(key: readonly SqlValue[], local: LocalTable, source: ChangeSource, insert?: WinningInsert) {
    const { pending, log, writer } = local;
    const flushAcks = () => this.findOldestPending(local);
    const { patches, wholeRows } = pending.listUpdates(key, flushAcks);
    if (patches.size + wholeRows.size === 0 || pending.findNewestUnconditional(key, flushAcks) !== undefined) return;
    return () => {
      const newest = [...patches, ...wholeRows].reduce((a, b) => Math.max(a, b));
      const lost = { winner: insert?.row, loser: writer.read(key), seq: newest };
      this.conflictRecorder.recordLostUpdates(insert ? "update/update" : "update/delete", lost, source, local);
      for (const seq of wholeRows) log.withdraw(seq);
      if (insert === undefined) this.acknowledge(log, [...patches]);
      else for (const seq of patches) log.withdrawPatch(seq);
      insert?.onWithdrawn(lost);
      this.lastLookup = undefined;
      this.mustCommit = this.updates.hasWithdrawn = true;
    };
  }

  /**
   * Returns a function that records a row's pending patches as lost to a delete, or undefined if the row has none or
   * stays. The patches remain pending, because they may belong to a row that a later change inserts again.
   */
  private prepareLossRecord(key: readonly SqlValue[], local: LocalTable, source: ChangeSource) {
    const seq = this.findNewestPatch(key, local);
    if (seq === undefined || this.findNewestPending(key, local) !== undefined) return;
    return () => {
      const lost = { winner: undefined, loser: local.writer.read(key), seq };
      this.conflictRecorder.recordLostUpdates("update/delete", lost, source, local);
    };
  }

  /** Completes deferred writes and reads each log's oldest remaining entry. Must be called just before the commit. */
  finish(): void {
    this.conflictRecorder.finish();
    this.flushDeletions();
    this.updates.finish(this.acknowledged.keys());
    for (const log of this.acknowledged.keys()) this.acknowledged.set(log, log.lowest());
  }

  /** Returns a table's pending entries, or undefined if it has none. The write lock prevents new entries. */
  private getPendingChanges(local: LocalTable): NewerChanges | undefined {
    if (!this.pending.has(local)) {
      const isPending = local.log.lowest() !== undefined;
      // Bring the index fully up to date, so that a row missing from it is known not to be pending.
      if (isPending) { while (!local.pending.indexNextBatch()); }
      this.pending.set(local, isPending ? this.createPendingView(local) : undefined);
    }
    return this.pending.get(local);
  }

  private createPendingView(local: LocalTable): NewerChanges {
    const patchedColumns = (key: readonly SqlValue[]) => {
      const after = this.findNewestPending(key, local) ?? 0;
      return this.updates.findPatchedColumns(local, key, after, () => this.findOldestPending(local));
    };
    return {
      openColumns: (key) => {
        const seq = this.findNewestPending(key, local);
        const added = seq === undefined ? undefined : local.log.columnsAddedAfter(seq);
        const patched = added !== undefined && added.length > 0 ? patchedColumns(key) : undefined;
        return patched === undefined ? added : added!.filter((column) => patched.get(column)?.isRaised !== false);
      },
      patchedColumns: local.pending.mayHaveUpdates ? patchedColumns : undefined,
      hasUniqueValueOf: (row) => local.pending.holdsUniqueOf(row, () => this.findOldestPending(local)),
    };
  }

  /**
   * Returns a row's newest pending entry. The last result is cached, because a superseded change needs it repeatedly.
   */
  private findNewestPending(key: readonly SqlValue[], local: LocalTable): number | undefined {
    if (this.lastLookup?.key !== key) {
      this.lastLookup = { key, seq: local.pending.findNewestEntry(key, () => this.findOldestPending(local)) };
    }
    return this.lastLookup.seq;
  }

  /** Deletes the acknowledged entries and returns the table's oldest remaining entry, or Infinity if there is none. */
  private findOldestPending(local: LocalTable): number {
    this.flushDeletions();
    let oldest = this.oldest.get(local);
    if (oldest === undefined) this.oldest.set(local, oldest = local.log.lowest() ?? Infinity);
    return oldest;
  }

  private flushDeletions(): void {
    if (this.deletions.size > 0) this.oldest.clear();
    for (const [log, seqs] of this.deletions) log.delete(seqs);
    this.deletions.clear();
    this.deletionCount = 0;
  }
}
