/** Holds the state of one apply transaction, which may span several shards. It is discarded on rollback. */
import { assertInvariant } from "../../core/errors.ts";
import { getOrCreate } from "../../core/maps.ts";
import type { ChangeLog } from "../../sqlite/changelog/change_log.ts";
import type { Cursor } from "../../sqlite/metadata/cursors.ts";
import type { Delivery, LastAccepted } from "../../wire/acceptance.ts";
import type { ConflictRecorder } from "./conflict_recorder.ts";
import type { ControlEvent } from "./control_messages.ts";
import { type Conversions, MergedUpdates } from "./merged_updates.ts";
import { PendingRows } from "./pending_rows.ts";
import type { PendingUpdates } from "./pending_updates.ts";
import type { LocalTable } from "./table_mapping.ts";
import type { UncapturedWrites } from "./uncaptured_writes.ts";
import type { Sums } from "./sums.ts";

/**
 * The number of acknowledged entries that are collected and deleted together. Deleting one takes 0.4 µs, or about 20 µs
 * if it is large. With one shard, the entries of a message are neighbors in the log. With several, neighbors are spread
 * over the messages of all shards, so more are collected.
 */
const DELETE_BATCH_ENTRIES = 500;
const SHARDED_DELETE_BATCH_ENTRIES = 2_000;

const ENTRY_INVARIANT = "an entry is deleted only together with its message";

/** Counts the rows received from other nodes ("in") and published by this node ("out"), by table. */
export class RowCounters {
  private readonly tables = new Map<string, { in: number; out: number }>();

  count(direction: "in" | "out", table: string, rows: number): void {
    const counts = this.tables.get(table) ?? { in: 0, out: 0 };
    counts[direction] += rows;
    this.tables.set(table, counts);
  }

  /** Adds the counts of a committed transaction. */
  add(other: RowCounters): void {
    for (const [table, rows] of other.tables) {
      this.count("in", table, rows.in);
      this.count("out", table, rows.out);
    }
  }

  get all(): { readonly table: string; readonly in: number; readonly out: number }[] {
    return [...this.tables].map(([table, rows]) => ({ table, ...rows }));
  }
}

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

/**
 * Runs `body` in a write transaction. `isOutOfTime` returns true once the lock has been held for long enough.
 * @returns false, with nothing changed, if the schema has changed or the database file was replaced
 */
export type TransactionRunner = (body: (tx: ApplyTransaction, isOutOfTime: () => boolean) => void) => boolean;

export class ApplyTransaction {
  split: SplitBatch | undefined;
  /** The number of changes applied, including superseded changes. */
  changes = 0;
  readonly rowCounters = new RowCounters();
  readonly merges: MergedUpdates = new MergedUpdates(this);
  /** The names of the tables to which changes were applied. */
  readonly writtenTables = new Set<string>();
  readonly events: ControlEvent[] = [];
  /** The IDs of the received changes, by shard. */
  readonly changeIds: BigInt64Array[][] = [];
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
  /** The message that has acknowledged entries, until the cursor moves past it. */
  private acknowledging: Delivery | undefined;
  /** Caches each table's oldest pending entry until the next deletion. */
  private readonly oldest = new Map<LocalTable, number>();
  /** Caches each table's pending entries. The value is undefined for a table without any. */
  private readonly pending = new Map<LocalTable, PendingRows | undefined>();

  constructor(
    shardCount: number,
    readonly conflictRecorder: ConflictRecorder,
    readonly updates: PendingUpdates,
    readonly uncaptured: UncapturedWrites,
    readonly sums: Sums,
    /** False while a node of the previous release writes. See cluster/merge_gate.ts. */
    readonly isMergeGateOpen = true,
    readonly conversions?: Conversions,
  ) {
    this.deleteBatchSize = shardCount > 1 ? SHARDED_DELETE_BATCH_ENTRIES : DELETE_BATCH_ENTRIES;
    conflictRecorder.begin();
  }

  /** Moves a shard's progress past a message. */
  advance(shard: number, progress: ShardProgress, delivery: Delivery): void {
    if (this.acknowledging === delivery) this.acknowledging = undefined;
    progress.messages++;
    progress.last = delivery;
    this.shards.set(shard, progress);
  }

  /** Schedules the deletion of the local entries that a batch contains. `delivery` is its last message. */
  acknowledge(log: ChangeLog, seqs: readonly number[], delivery: Delivery): void {
    const isComplete = delivery.verdict.accepted && delivery.message.last;
    assertInvariant(isComplete && (this.acknowledging ??= delivery) === delivery, ENTRY_INVARIANT);
    this.uncaptured.acknowledge(log, seqs, this);
    this.discardEntries(log, seqs);
  }

  /** Schedules the deletion of entries that were withdrawn, or that a snapshot already contains. */
  discardEntries(log: ChangeLog, seqs: readonly number[]): void {
    const scheduled = getOrCreate(this.deletions, log, () => []);
    for (const seq of seqs) scheduled.push(seq);
    this.deletionCount += seqs.length;
    this.rowCounters.count("out", log.shape.table, seqs.length);
    this.acknowledged.set(log, undefined);
    if (this.deletionCount >= this.deleteBatchSize) this.flushDeletions();
  }

  /** Completes deferred writes and reads each log's oldest remaining entry. Must be called just before the commit. */
  finish(): void {
    assertInvariant(this.acknowledging === undefined || this.acknowledging === this.split?.delivery, ENTRY_INVARIANT);
    this.merges.finish();
    this.uncaptured.finish(this);
    this.conflictRecorder.finish();
    this.flushDeletions();
    this.updates.finish(this.acknowledged.keys());
    for (const log of this.acknowledged.keys()) this.acknowledged.set(log, log.lowest());
  }

  /** Returns a table's pending entries, or undefined if it has none. The write lock prevents new entries. */
  getPendingRows(local: LocalTable): PendingRows | undefined {
    if (!this.pending.has(local)) {
      const isPending = local.log.lowest() !== undefined;
      this.pending.set(local, isPending ? new PendingRows(local, () => this.findOldestPending(local)) : undefined);
    }
    return this.pending.get(local);
  }

  /** Deletes the acknowledged entries and returns the table's oldest remaining entry, or Infinity if there is none. */
  private findOldestPending(local: LocalTable): number {
    this.flushDeletions();
    return getOrCreate(this.oldest, local, () => local.log.lowest() ?? Infinity);
  }

  flushDeletions(): void {
    if (this.deletions.size > 0) this.oldest.clear();
    for (const [log, seqs] of this.deletions) log.delete(seqs);
    this.deletions.clear();
    this.deletionCount = 0;
  }
}
