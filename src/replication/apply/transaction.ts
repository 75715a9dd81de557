/** Holds the state of one apply transaction, which may span several shards. It is discarded on rollback. */
import type { Delivery, LastAccepted } from "../../wire/acceptance.ts";
import { type Change, OP_DELETE, type SqlValue } from "../../wire/change.ts";
import type { ChangeLog } from "../../sqlite/changelog/change_log.ts";
import type { Cursor } from "../../sqlite/metadata/cursors.ts";
import type { ConflictRecorder } from "./conflict_recorder.ts";
import type { ControlEvent } from "./control_events.ts";
import { applyChanges, type NewerChanges, type SupersededListener } from "./row_applier.ts";
import { type ColumnMapping, extractKey, type LocalTable, translateChanges } from "./table_mapping.ts";
import type { BatchConflicts, ChangeSource } from "./parked_conflicts.ts";
import { RowCounters } from "./row_counters.ts";

/**
 * The number of acknowledged entries that are collected and deleted together. Deleting one takes 0.4 µs, or about 20 µs
 * if it is large. With one shard, the entries of a message are neighbors in the log. With several, neighbors are spread
 * over the messages of all shards, so more are collected.
 */
const DELETE_BATCH_ENTRIES = 500;
const SHARDED_DELETE_BATCH_ENTRIES = 2_000;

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

export class ApplyTransaction {
  split: SplitBatch | undefined;
  /** The number of changes applied, including superseded changes. */
  changes = 0;
  readonly rowCounters = new RowCounters();
  readonly events: ControlEvent[] = [];
  /** Set by a verification request. Tables are read at its stream position, so no later message may join the transaction. */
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

  constructor(shardCount: number, readonly conflictRecorder: ConflictRecorder) {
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
   * @param source given for remote changes, which are recorded as conflicts if they are superseded
   * @throws RowRejectedError if the table rejects a row
   */
  applyChanges(changes: readonly Change[], local: LocalTable, mapping: ColumnMapping, source?: ChangeSource): void {
    [changes, mapping] = translateChanges(changes, mapping);
    this.applyWithPrecedence(changes, local, mapping, (change, key) => {
      if (source !== undefined) {
        this.conflictRecorder.recordSuperseded(change, key, this.findNewestPending(key, local), source, local, mapping);
      }
    });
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
    { source, superseded }: BatchConflicts,
    laterParked?: NewerChanges,
  ): void {
    const [translated, translatedMapping] = translateChanges(changes, mapping);
    this.applyWithPrecedence(translated, local, translatedMapping, () => {}, laterParked);
    // This node's own parked changes were counted as outgoing when they were acknowledged.
    if (source === undefined) return;
    this.rowCounters.count("in", local.table.name, changes.length);
    if (superseded.size === 0 && this.getPendingChanges(local) === undefined) return;
    for (const change of changes) {
      const [key, winner] = [extractKey(change, mapping), superseded.get(change)];
      const seq = this.findNewestPending(key, local);
      if (seq === undefined && winner !== undefined) {
        this.deferredConflicts.push(() =>
          this.conflictRecorder.recordConflict(change, key, winner, source, local, mapping)
        );
        continue;
      }
      // A later parked change to the same row is recorded instead of this one.
      if (winner === undefined && laterParked?.openColumns(key) !== undefined) continue;
      if (seq !== undefined || this.isDisplaced(change, local, mapping)) {
        this.deferredConflicts.push(() =>
          this.conflictRecorder.recordSuperseded(change, key, seq, source, local, mapping)
        );
      }
    }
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
    onSuperseded: SupersededListener,
    laterParked?: NewerChanges,
  ): void {
    this.lastLookup = undefined;
    applyChanges(changes, local, mapping, this.getPendingChanges(local), onSuperseded, laterParked);
    this.changes += changes.length;
  }

  /** Completes deferred writes and reads each log's oldest remaining entry. Must be called just before the commit. */
  finish(): void {
    this.conflictRecorder.finish();
    this.flushDeletions();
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
    return {
      openColumns: (key) => {
        const seq = this.findNewestPending(key, local);
        return seq === undefined ? undefined : local.log.columnsAddedAfter(seq);
      },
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
