/**
 * Stores the barriers of cluster restores. A restore of a running cluster is published as ordinary changes by the node
 * that starts it, followed by a barrier. It supersedes changes that other nodes made before they reached the barrier.
 * This module records each barrier's stream position and the local change log entries that predate it.
 *
 * The records are stored as JSON, so their properties must not be renamed.
 */
import type { Database } from "../../core/database_interface.ts";
import { countPending } from "../changelog/change_log.ts";
import {
  BEFORE_RESTORES_KEY,
  LOCAL_RESTORES_KEY,
  PASSED_RESTORES_KEY,
  readMetadata,
  writeMetadata,
} from "../catalog/internal_tables.ts";
import { fold, id as quoted } from "../driver/quote.ts";
import { logName } from "../changelog/triggers.ts";
import { deleteAccounts } from "../changelog/sum_debts.ts";

/** The number of restores to retain. A node with unpublished changes is not expected to miss more than this. */
const MAX_RETAINED_RESTORES = 20;

/** A restore that this node started. */
export interface LocalRestore {
  readonly id: string;
  /** Maps each restored table's case-folded name to the last `seq` that the restore wrote, or to 0 if it wrote none. */
  readonly tables: Readonly<Record<string, number>>;
  /** The barrier's stream sequence on each shard, or null until the barrier has been read back. */
  readonly places: readonly (number | null)[];
}

/** Another node's barrier, at stream sequence `place`, which this node reached while it had pending changes. */
interface RemoteBarrier {
  readonly shard: number;
  readonly place: number;
  /** Maps each case-folded table name to the last `seq` in its change log at that time. */
  readonly ends: Readonly<Record<string, number>>;
}

/** The stream sequence (`place`) of a barrier from any node. */
interface BarrierPosition {
  readonly id: string;
  readonly shard: number;
  readonly place: number;
}

export class RestoreBarrierStore {
  private text: string | undefined;
  private cachedRestores: readonly LocalRestore[] = [];

  constructor(private readonly db: Database) {}

  /** The restores that this node started. */
  get localRestores(): readonly LocalRestore[] {
    const text = readMetadata(this.db, LOCAL_RESTORES_KEY);
    if (text !== this.text) [this.text, this.cachedRestores] = [text, text === undefined ? [] : JSON.parse(text)];
    return this.cachedRestores;
  }

  /** True if the stored list of this node's restores has not changed since `localRestores` was last read. */
  get isCurrent(): boolean {
    return readMetadata(this.db, LOCAL_RESTORES_KEY) === this.text;
  }

  /** Records a restore that this node starts. Call this in the transaction that restores the rows. */
  recordRestore(restore: LocalRestore): void {
    for (const table of Object.keys(restore.tables)) deleteAccounts(this.db, table);
    writeMetadata(
      this.db,
      LOCAL_RESTORES_KEY,
      JSON.stringify([...this.localRestores, restore].slice(-MAX_RETAINED_RESTORES)),
    );
  }

  /** Records that this node has reached a barrier. Call this in the transaction that advances the cursor. */
  recordBarrier(shard: number, place: number, id: string, isOwn: boolean): void {
    this.savePosition({ id, shard, place });
    if (isOwn) {
      const withSequence = (places: LocalRestore["places"]) =>
        places.map((known, index) => index === shard ? known ?? place : known);
      const localRestores = this.localRestores.map((restore) =>
        restore.id === id ? { ...restore, places: withSequence(restore.places) } : restore
      );
      // An older copy of the database file may have no record of the restore.
      if (localRestores.length > 0) writeMetadata(this.db, LOCAL_RESTORES_KEY, JSON.stringify(localRestores));
      return;
    }
    const ends = countPending(this.db).map(({ table }) => {
      const [highest] = this.db.prepare(`SELECT max(seq) FROM ${quoted(logName(table))}`).get()!;
      return [fold(table), Number(highest)] as const;
    });
    if (ends.length === 0) return;
    const passed: RemoteBarrier = { shard, place, ends: Object.fromEntries(ends) };
    writeMetadata(this.db, BEFORE_RESTORES_KEY, JSON.stringify([...this.passed, passed].slice(-MAX_RETAINED_RESTORES)));
  }

  /**
   * Counts a table's entries after `from` and up to `to` as older than the barriers that this node reached at `from`.
   * Call this in the transaction that logs them.
   */
  extendOlderEntries(table: string, from: number, to: number): void {
    const name = fold(table);
    const { passed } = this;
    if (!passed.some(({ ends }) => ends[name] === from)) return;
    const extended = passed.map((barrier) =>
      barrier.ends[name] === from ? { ...barrier, ends: { ...barrier.ends, [name]: to } } : barrier
    );
    writeMetadata(this.db, BEFORE_RESTORES_KEY, JSON.stringify(extended));
  }

  /** Returns true if an entry was logged before this node reached another node's barrier. */
  isOlderEntry(table: string, seq: number): boolean {
    return this.passed.some(({ ends }) => seq <= (ends[fold(table)] ?? 0));
  }

  /**
   * Limits a batch that starts with entries that predate a restore to those entries, and gives it a `base` before the
   * barrier so that receivers recognize it as older.
   * @param ends The batch's last `seq` for each table.
   * @param position The last `seq` already read for each table.
   * @returns undefined if the batch has no such entries.
   */
  splitBatchAtBarrier(
    shard: number,
    ends: ReadonlyMap<string, number>,
    position: ReadonlyMap<string, number>,
  ): { readonly ends: Map<string, number>; readonly base: number } | undefined {
    for (const passed of this.passed) {
      if (passed.shard !== shard) continue;
      const older = [...ends].filter(([table]) => (position.get(table) ?? 0) < (passed.ends[table] ?? 0))
        .map(([table, end]) => [table, Math.min(end, passed.ends[table]!)] as const);
      if (older.length > 0) return { ends: new Map(older), base: passed.place - 1 };
    }
    return undefined;
  }

  /**
   * Records the barriers that another node's snapshot has reached and this node has not. A resync skips those messages.
   * @param cursor Returns this node's stream sequence on a shard before the resync.
   */
  recordSkippedBarriers(snapshot: Database, cursor: (shard: number) => number): void {
    const localRestores = new Set(this.localRestores.map(({ id }) => id));
    for (const { id, shard, place } of new RestoreBarrierStore(snapshot).places) {
      if (place > cursor(shard)) this.recordBarrier(shard, place, id, localRestores.has(id));
    }
  }

  private savePosition(barrier: BarrierPosition): void {
    const others = this.places.filter(({ id, shard }) => id !== barrier.id || shard !== barrier.shard);
    const kept = new Set([...new Set([...others, barrier].map(({ id }) => id))].slice(-MAX_RETAINED_RESTORES));
    writeMetadata(this.db, PASSED_RESTORES_KEY, JSON.stringify([...others, barrier].filter(({ id }) => kept.has(id))));
  }

  private get places(): readonly BarrierPosition[] {
    return JSON.parse(readMetadata(this.db, PASSED_RESTORES_KEY) ?? "[]");
  }

  private get passed(): readonly RemoteBarrier[] {
    return JSON.parse(readMetadata(this.db, BEFORE_RESTORES_KEY) ?? "[]");
  }
}
