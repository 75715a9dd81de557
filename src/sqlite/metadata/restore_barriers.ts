/**
 * Stores the barriers of cluster restores. A restore of a running cluster is published as ordinary changes by the node
 * that starts it, followed by a barrier. It supersedes changes that other nodes made before they reached the barrier.
 * This module records each barrier's stream position and the local change log entries that predate it.
 *
 * The records are stored as JSON, so their properties must not be renamed.
 */
import type { Database, Statement } from "../../core/database_interface.ts";
import { countPending } from "../changelog/change_log.ts";
import { LazyStatement } from "../driver/lazy_statement.ts";
import { BEFORE_RESTORES, NODE_TABLE, PASSED_RESTORES, RESTORES, writeFact } from "../catalog/internal_tables.ts";
import { fold, id as quoted } from "../driver/quote.ts";
import { logName } from "../changelog/triggers.ts";

/** The number of restores to retain. A node with unpublished changes is not expected to miss more than this. */
const KEPT = 20;

/** A restore that this node started. */
export interface Restore {
  readonly id: string;
  /** Maps each restored table's case-folded name to the last `seq` that the restore wrote, or to 0 if it wrote none. */
  readonly tables: Readonly<Record<string, number>>;
  /** The barrier's stream sequence on each shard, or null until the barrier has been read back. */
  readonly places: readonly (number | null)[];
}

/** Another node's barrier, at stream sequence `place`, which this node reached while it had pending changes. */
interface Passed {
  readonly shard: number;
  readonly place: number;
  /** Maps each case-folded table name to the last `seq` in its change log at that time. */
  readonly ends: Readonly<Record<string, number>>;
}

/** The stream sequence (`place`) of a barrier from any node. */
interface Place {
  readonly id: string;
  readonly shard: number;
  readonly place: number;
}

export class Restores {
  private readonly fact: Statement;
  private text: string | undefined;
  private restores: readonly Restore[] = [];

  constructor(private readonly db: Database) {
    this.fact = new LazyStatement(db, () => `SELECT value FROM ${NODE_TABLE} WHERE name = ?`);
  }

  /** The restores that this node started. */
  get own(): readonly Restore[] {
    const text = this.read(RESTORES);
    if (text !== this.text) [this.text, this.restores] = [text, text === undefined ? [] : JSON.parse(text)];
    return this.restores;
  }

  /** True if the stored list of this node's restores has not changed since `localRestores` was last read. */
  get isCurrent(): boolean {
    return this.read(RESTORES) === this.text;
  }

  /** Records a restore that this node starts. Call this in the transaction that restores the rows. */
  begin(restore: Restore): void {
    writeFact(this.db, RESTORES, JSON.stringify([...this.own, restore].slice(-KEPT)));
  }

  /** Records that this node has reached a barrier. Call this in the transaction that advances the cursor. */
  pass(shard: number, place: number, id: string, isOwn: boolean): void {
    this.remember({ id, shard, place });
    if (isOwn) {
      const placed = (places: Restore["places"]) => places.map((known, at) => at === shard ? known ?? place : known);
      const own = this.own.map((one) => one.id === id ? { ...one, places: placed(one.places) } : one);
      // An older copy of the database file may have no record of the restore.
      if (own.length > 0) writeFact(this.db, RESTORES, JSON.stringify(own));
      return;
    }
    const ends = countPending(this.db).map(({ table }) => {
      const [highest] = this.db.prepare(`SELECT max(seq) FROM ${quoted(logName(table))}`).get()!;
      return [fold(table), Number(highest)] as const;
    });
    if (ends.length === 0) return;
    const passed: Passed = { shard, place, ends: Object.fromEntries(ends) };
    writeFact(this.db, BEFORE_RESTORES, JSON.stringify([...this.passed, passed].slice(-KEPT)));
  }

  /**
   * Limits a batch that starts with entries that predate a restore to those entries, and gives it a `base` before the
   * barrier so that receivers recognize it as older.
   * @param ends The batch's last `seq` for each table.
   * @param position The last `seq` already read for each table.
   * @returns undefined if the batch has no such entries.
   */
  olderIn(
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
  passAll(copy: Database, cursor: (shard: number) => number): void {
    const own = new Set(this.own.map(({ id }) => id));
    for (const { id, shard, place } of new Restores(copy).places) {
      if (place > cursor(shard)) this.pass(shard, place, id, own.has(id));
    }
  }

  private remember(one: Place): void {
    const others = this.places.filter(({ id, shard }) => id !== one.id || shard !== one.shard);
    const kept = new Set([...new Set([...others, one].map(({ id }) => id))].slice(-KEPT));
    writeFact(this.db, PASSED_RESTORES, JSON.stringify([...others, one].filter(({ id }) => kept.has(id))));
  }

  private get places(): readonly Place[] {
    return JSON.parse(this.read(PASSED_RESTORES) ?? "[]");
  }

  private get passed(): readonly Passed[] {
    return JSON.parse(this.read(BEFORE_RESTORES) ?? "[]");
  }

  private read(name: string): string | undefined {
    const row = this.fact.get(name);
    return row === undefined ? undefined : String(row[0]);
  }
}
