/**
 * Tells a migration from scratch tables that come and go. Both are a series of schema changes, but only a migration makes
 * progress: it changes its history or an older table, or has more objects than at any earlier step.
 */
import type { SchemaObject } from "../sqlite/ddl/schema_objects.ts";
import { fold } from "../sqlite/driver/quote.ts";
import type { TableCopy } from "../sqlite/install/migration_state.ts";

/** A pause of this length ends a series. */
const MAX_PAUSE_MS = 5_000;
/** A series is no migration after both this time and this many steps without progress. */
const IDLE_MS = 1_000;
const IDLE_STEPS = 2;

export class ChangeSeries {
  private initialTables: ReadonlySet<string> = new Set();
  /** Those of them that have existed at every step. */
  private lastingTables: ReadonlySet<string> = new Set();
  private tables: ReadonlySet<string> = new Set();
  /** The tables that were dropped last, unless the series has made progress since. */
  private dropped: ReadonlySet<string> = new Set();
  private lastingState = "";
  private mostObjects = 0;
  private idleSteps = 0;
  private lastStepAt = -Infinity;
  private progressAt = -Infinity;

  /** True if replication must not wait for the end of the series. */
  get isChurn(): boolean {
    return this.idleSteps >= IDLE_STEPS && this.lastStepAt >= this.progressAt + IDLE_MS;
  }

  /** A later migration may have no DDL, and therefore no step. */
  expire(now: number): void {
    if (now >= this.lastStepAt + MAX_PAUSE_MS) this.idleSteps = 0;
  }

  /** Returns true if a scratch table only looks like a step of a rebuild. */
  explainsCopy({ table, staging, phase }: TableCopy): boolean {
    if (!this.isChurn) return false;
    return phase === "dropped"
      ? !this.initialTables.has(table)
      : this.lastingTables.has(table) && this.dropped.has(staging);
  }

  /** @param installed the folded names of the tables at the last installation */
  recordStep(now: number, objects: readonly SchemaObject[], history: string, installed: Iterable<string>): void {
    if (now >= this.lastStepAt + MAX_PAUSE_MS) {
      this.initialTables = this.lastingTables = new Set(installed);
      this.mostObjects = -1;
    }
    const tables = new Set(objects.map(({ table }) => fold(table)));
    if (!this.tables.isSubsetOf(tables)) this.dropped = this.tables.difference(tables);
    [this.tables, this.lastingTables] = [tables, this.lastingTables.intersection(tables)];
    const lasting = objects.filter(({ table }) => this.lastingTables.has(fold(table))).map(({ sql }) => sql);
    const state = JSON.stringify([history, lasting.sort()]);
    if (state !== this.lastingState || objects.length > this.mostObjects) {
      [this.progressAt, this.idleSteps, this.dropped] = [now, 0, new Set()];
    } else this.idleSteps++;
    [this.lastingState, this.mostObjects, this.lastStepAt] = [state, Math.max(this.mostObjects, objects.length), now];
  }
}
