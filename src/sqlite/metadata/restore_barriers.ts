/**
 * A restore of the running cluster is an ordinary change of the node that it begins on. What the other nodes had written before
 * they passed it goes under it: this keeps its place in the streams, and which entries are older than it.
 */
import type { Database, Statement } from "../../core/database_interface.ts";
import { countPending } from "../changelog/change_log.ts";
import { LazyStatement } from "../driver/lazy_statement.ts";
import { BEFORE_RESTORES, NODE_TABLE, PASSED_RESTORES, RESTORES, writeFact } from "../catalog/internal_tables.ts";
import { fold, id as quoted } from "../driver/quote.ts";
import { logName } from "../changelog/triggers.ts";

/** The newest are kept: no node is away for longer than that, and still has something to send */
const KEPT = 20;

/** One that began on this node. */
export interface Restore {
  readonly id: string;
  /** by folded name of the tables that it brought back, the last entry that it made; 0 where it made none */
  readonly tables: Readonly<Record<string, number>>;
  /** by shard, the place in the stream behind its rows; null until it has come back */
  readonly places: readonly (number | null)[];
}

/** One that began on another node. */
interface Passed {
  readonly shard: number;
  readonly place: number;
  /** by folded name of a table, the last entry that this node had made by then */
  readonly ends: Readonly<Record<string, number>>;
}

/** Where one that began on any node stands in a stream. */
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

  /** Those that began on this node. */
  get own(): readonly Restore[] {
    const text = this.read(RESTORES);
    if (text !== this.text) [this.text, this.restores] = [text, text === undefined ? [] : JSON.parse(text)];
    return this.restores;
  }

  /** Has none begun since they were read? */
  get isCurrent(): boolean {
    return this.read(RESTORES) === this.text;
  }

  /** In the transaction that brings the rows back. */
  begin(restore: Restore): void {
    writeFact(this.db, RESTORES, JSON.stringify([...this.own, restore].slice(-KEPT)));
  }

  /** A restore is passed, in the transaction that moves the cursor. */
  pass(shard: number, place: number, id: string, isOwn: boolean): void {
    this.remember({ id, shard, place });
    if (isOwn) {
      const placed = (places: Restore["places"]) => places.map((known, at) => at === shard ? known ?? place : known);
      const own = this.own.map((one) => one.id === id ? { ...one, places: placed(one.places) } : one);
      // an older copy of the file may know of none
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
   * A batch in which entries of before a restore come first is cut behind them, and says that it is older.
   * @param ends of the batch, by table
   * @param position by table, up to where entries were read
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
   * Passes what a copy of another node's database has passed, and this one has not: the streams did not lead through it.
   * @param cursor by shard, up to where they did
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
