/** What one transaction of apply has done so far, for one shard or several; thrown away when it rolls back. */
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
 * Own entries that are deleted at once: it takes 0.4 µs for one, to some 20 where they are large. Those of one message are
 * neighbours; with several shards it takes the messages of all of them before they are.
 */
const DELETED_AT_ONCE = 500;
const DELETED_AT_ONCE_SHARDED = 2_000;

/** How far a shard came in it. */
export class Progress {
  messages = 0;
  last: Delivery | undefined;
  cursor: Cursor | undefined;
  /** accepted last, by origin */
  readonly seen = new Map<string, Seen>();
}

/** A batch that is in the tables up to one of its parts, and no further. */
export interface Cut {
  readonly shard: number;
  /** its last message */
  readonly delivery: Delivery;
  readonly part: bigint;
}

export class ApplyTransaction {
  cut: Cut | undefined;
  /** how many changes were laid */
  changes = 0;
  readonly traffic = new Traffic();
  readonly events: ControlEvent[] = [];
  /** Set by a verification request. Tables are read at its stream position, so no later message may join the transaction. */
  mustCommit = false;
  /** by shard */
  readonly shards = new Map<number, Progress>();
  /** logs whose entries were deleted, with the oldest that is left: undefined when none is */
  readonly acknowledged = new Map<ChangeLog, number | undefined>();
  /** entries that are deleted before pending ones are looked at: neighbours that came back to several shards at once */
  private readonly deletions = new Map<ChangeLog, number[]>();
  private deleting = 0;
  private readonly deleteAtOnce: number;
  private asked: { readonly key: readonly SqlValue[]; readonly seq: number | undefined } | undefined;
  /** notes of changes that have waited, and lost */
  private readonly lost: (() => void)[] = [];
  /** their oldest entries, since some were deleted last */
  private readonly oldest = new Map<LocalTable, number>();
  /** tables that have pending entries, or none */
  private readonly pending = new Map<LocalTable, Newer | undefined>();

  /** @param shards of the node */
  constructor(shards: number, readonly notes: ConflictNotes) {
    this.deleteAtOnce = shards > 1 ? DELETED_AT_ONCE_SHARDED : DELETED_AT_ONCE;
    notes.begin();
  }

  passed(shard: number, progress: Progress, delivery: Delivery): void {
    progress.messages++;
    progress.last = delivery;
    this.shards.set(shard, progress);
  }

  /** Own entries have come back. */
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
   * Lays changes that have just come under what is pending here.
   * @param source of another node's changes: those which lose are noted
   * @throws TableProblem for a row that the table refuses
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
   * Lays changes that have waited, also under those that wait behind them. What this node has written over is noted.
   * @throws TableProblem for a row that the table refuses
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
      // what its node has said since is noted instead
      if (winner === undefined && waiting?.openColumns(key) !== undefined) continue;
      if (seq !== undefined || this.isDisplaced(change, local, mapping)) {
        this.lost.push(() => this.notes.note(change, key, seq, source, local, mapping));
      }
    }
  }

  /** Does a pending row have one of its UNIQUE values? */
  private isDisplaced({ op, values }: Change, local: LocalTable, { carried }: Mapping): boolean {
    if (op === OP_DELETE || carried.columns.length < local.table.columns.length) return false;
    return this.pendingIn(local)?.holdsUniqueOf(local.writer.laidOn(undefined, carried, values)) === true;
  }

  /** Once all that have waited are laid: a row that the table refuses would have them all counted again. */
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

  /** What the change logs still hold, before the commit. */
  finish(): void {
    this.notes.finish();
    this.flush();
    for (const log of this.acknowledged.keys()) this.acknowledged.set(log, log.lowest());
  }

  /** undefined when nothing is pending in the table. The write lock is held, so that nothing is added to it. */
  private pendingIn(local: LocalTable): Newer | undefined {
    if (!this.pending.has(local)) {
      const isPending = local.log.lowest() !== undefined;
      // what the index does not have now is not pending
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

  /** The newest pending entry about a row. Of a change that loses it is asked several times. */
  private newestAbout(key: readonly SqlValue[], local: LocalTable): number | undefined {
    if (this.asked?.key !== key) {
      this.asked = { key, seq: local.pending.newestAbout(key, () => this.oldestIn(local)) };
    }
    return this.asked.seq;
  }

  /** The oldest entry that is left once those are gone that have come back. */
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
