/** Holds the state of one apply transaction, which may span several shards. It is discarded on rollback. */
import type { Delivery, Seen } from "../../wire/acceptance.ts";
import { type Change, OP_DELETE, type SqlValue } from "../../wire/change.ts";
import type { ChangeLog } from "../../sqlite/changelog/change_log.ts";
import type { Cursor } from "../../sqlite/metadata/cursors.ts";
import type { ConflictNotes } from "./conflict_recorder.ts";
import type { ControlEvent } from "./control_events.ts";
import { applyChanges, type Lost, type Newer } from "./row_applier.ts";
import { keyOf, type LocalTable, type Mapping } from "./table_mapping.ts";
import type { Source, Unseen } from "./parked_conflicts.ts";
import { Traffic } from "./row_counters.ts";

/**
 * The number of acknowledged entries that are collected and deleted together. Deleting one takes 0.4 µs, or about 20 µs
 * if it is large. With one shard, the entries of a message are neighbors in the log. With several, neighbors are spread
 * over the messages of all shards, so more are collected.
 */
const DELETED_AT_ONCE = 500;
const DELETED_AT_ONCE_SHARDED = 2_000;

/** A shard's progress within one transaction. */
export class Progress {
  messages = 0;
  last: Delivery | undefined;
  cursor: Cursor | undefined;
  /** The last accepted message of each origin. */
  readonly seen = new Map<string, Seen>();
}

/** A batch that has been applied only up to and including the stored part with the ID `part`. */
export interface Cut {
  readonly shard: number;
  /** The batch's last message. */
  readonly delivery: Delivery;
  readonly part: bigint;
}

export class ApplyTransaction {
  cut: Cut | undefined;
  /** The number of changes applied, including superseded changes. */
  changes = 0;
  readonly traffic = new Traffic();
  readonly events: ControlEvent[] = [];
  /** Set by a verification request. Tables are read at its stream position, so no later message may join the transaction. */
  mustCommit = false;
  /** The progress of each shard whose cursor moves. */
  readonly shards = new Map<number, Progress>();
  /** The logs that had entries acknowledged. After `finish`, each maps to its oldest remaining entry, if any. */
  readonly acknowledged = new Map<ChangeLog, number | undefined>();
  /**
   * Acknowledged entries that have not been deleted yet. They must be deleted before a row can be considered pending.
   */
  private readonly deletions = new Map<ChangeLog, number[]>();
  private deleting = 0;
  private readonly deleteAtOnce: number;
  /** The last result of `findNewestPending`. */
  private asked: { readonly key: readonly SqlValue[]; readonly seq: number | undefined } | undefined;
  /** Deferred calls that record the conflicts of parked changes. */
  private readonly lost: (() => void)[] = [];
  /** Caches each table's oldest pending entry until the next deletion. */
  private readonly oldest = new Map<LocalTable, number>();
  /** Caches each table's pending entries. The value is undefined for a table without any. */
  private readonly pending = new Map<LocalTable, Newer | undefined>();

  constructor(shards: number, readonly notes: ConflictNotes) {
    this.deleteAtOnce = shards > 1 ? DELETED_AT_ONCE_SHARDED : DELETED_AT_ONCE;
    notes.begin();
  }

  /** Moves a shard's progress past a message. */
  passed(shard: number, progress: Progress, delivery: Delivery): void {
    progress.messages++;
    progress.last = delivery;
    this.shards.set(shard, progress);
  }

  /** Schedules the deletion of local entries that have been read back from the stream. */
  delete(log: ChangeLog, seqs: readonly number[]): void {
    const before = this.deletions.get(log);
    if (before === undefined) this.deletions.set(log, [...seqs]);
    else for (const seq of seqs) before.push(seq);
    this.deleting += seqs.length;
    this.traffic.count("out", log.shape.table, seqs.length);
    this.acknowledged.set(log, undefined);
    if (this.deleting >= this.deleteAtOnce) this.flush();
  }

  /**
   * Applies newly received changes. Pending entries take precedence.
   * @param source given for remote changes, which are recorded as conflicts if they are superseded
   * @throws RowRejectedError if the table rejects a row
   */
  applyChanges(changes: readonly Change[], local: LocalTable, mapping: Mapping, source?: Source): void {
    this.applyUnderPending(changes, local, mapping, (change, key) => {
      if (source !== undefined) {
        this.notes.note(change, key, this.newestAbout(key, local), source, local, mapping);
      }
    });
    this.traffic.count("in", local.table.name, changes.length);
  }

  /**
   * Applies parked changes. Pending entries and `laterParked` take precedence. Remote changes that a local change
   * superseded are collected for `recordParkedConflicts`.
   * @throws RowRejectedError if the table rejects a row
   */
  applyParkedChanges(
    changes: readonly Change[],
    local: LocalTable,
    mapping: Mapping,
    { source, lost }: Unseen,
    waiting?: Newer,
  ): void {
    this.applyUnderPending(changes, local, mapping, () => {}, waiting);
    // This node's own parked changes were counted as outgoing when they were acknowledged.
    if (source === undefined) return;
    this.traffic.count("in", local.table.name, changes.length);
    if (lost.size === 0 && this.pendingIn(local) === undefined) return;
    for (const change of changes) {
      const [key, winner] = [keyOf(change, mapping), lost.get(change)];
      const seq = this.newestAbout(key, local);
      if (seq === undefined && winner !== undefined) {
        this.lost.push(() => this.notes.noteLost(change, key, winner, source, local, mapping));
        continue;
      }
      // A later parked change to the same row is recorded instead of this one.
      if (winner === undefined && waiting?.openColumns(key) !== undefined) continue;
      if (seq !== undefined || this.isDisplaced(change, local, mapping)) {
        this.lost.push(() => this.notes.note(change, key, seq, source, local, mapping));
      }
    }
  }

  /** Returns true if a pending row has one of the change's UNIQUE values. Partial rows are not checked. */
  private isDisplaced({ op, values }: Change, local: LocalTable, { carried }: Mapping): boolean {
    if (op === OP_DELETE || carried.columns.length < local.table.columns.length) return false;
    return this.pendingIn(local)?.holdsUniqueOf(local.writer.laidOn(undefined, carried, values)) === true;
  }

  /**
   * Records the collected conflicts. Call this after all parked changes are applied: a rejected row causes a retry,
   * which would count the conflicts again.
   */
  noteLost(): void {
    for (const note of this.lost.splice(0)) note();
  }

  private applyUnderPending(
    changes: readonly Change[],
    local: LocalTable,
    mapping: Mapping,
    lost: Lost,
    waiting?: Newer,
  ): void {
    this.asked = undefined;
    applyChanges(changes, local, mapping, this.pendingIn(local), lost, waiting);
    this.changes += changes.length;
  }

  /** Completes deferred writes and reads each log's oldest remaining entry. Must be called just before the commit. */
  finish(): void {
    this.notes.finish();
    this.flush();
    for (const log of this.acknowledged.keys()) this.acknowledged.set(log, log.lowest());
  }

  /** Returns a table's pending entries, or undefined if it has none. The write lock prevents new entries. */
  private pendingIn(local: LocalTable): Newer | undefined {
    if (!this.pending.has(local)) {
      const isPending = local.log.lowest() !== undefined;
      // Bring the index fully up to date, so that a row missing from it is known not to be pending.
      if (isPending) { while (!local.pending.step()); }
      this.pending.set(local, isPending ? this.newerIn(local) : undefined);
    }
    return this.pending.get(local);
  }

  private newerIn(local: LocalTable): Newer {
    return {
      openColumns: (key) => {
        const seq = this.newestAbout(key, local);
        return seq === undefined ? undefined : local.log.madeWithout(seq);
      },
      holdsUniqueOf: (row) => local.pending.holdsUniqueOf(row, () => this.oldestIn(local)),
    };
  }

  /**
   * Returns a row's newest pending entry. The last result is cached, because a superseded change needs it repeatedly.
   */
  private newestAbout(key: readonly SqlValue[], local: LocalTable): number | undefined {
    if (this.asked?.key !== key) {
      this.asked = { key, seq: local.pending.newestAbout(key, () => this.oldestIn(local)) };
    }
    return this.asked.seq;
  }

  /** Deletes the acknowledged entries and returns the table's oldest remaining entry, or Infinity if there is none. */
  private oldestIn(local: LocalTable): number {
    this.flush();
    let oldest = this.oldest.get(local);
    if (oldest === undefined) this.oldest.set(local, oldest = local.log.lowest() ?? Infinity);
    return oldest;
  }

  private flush(): void {
    if (this.deletions.size > 0) this.oldest.clear();
    for (const [log, seqs] of this.deletions) log.delete(seqs);
    this.deletions.clear();
    this.deleting = 0;
  }
}
