/**
 * Tells a migration from scratch tables that come and go. Both are a series of schema changes, but only a migration makes
 * progress: it changes its history or an older table, or has more objects than at any earlier step.
 */
import type { SchemaObject } from "../sqlite/ddl/schema_objects.ts";
import { fold } from "../sqlite/driver/quote.ts";

/** A pause of this length ends a series. */
const MAX_PAUSE_MS = 5_000;
/** A series is no migration after both this time and this many steps without progress. */
const IDLE_MS = 1_000;
const IDLE_STEPS = 2;

export class ChangeSeries {
  private initialTables: ReadonlySet<string> = new Set();
  /** Those of them that have existed at every step. */
  private lastingTables: ReadonlySet<string> = new Set();
  private lastingState = "";
  private mostObjects = 0;
  private idleSteps = 0;
  private lastStepAt = -Infinity;
  private progressAt = -Infinity;

  /** True if replication must not wait for the end of the series. */
  get isChurn(): boolean {
    return this.idleSteps >= IDLE_STEPS && this.lastStepAt >= this.progressAt + IDLE_MS;
  }

  isScratchTable(name: string): boolean {
    return this.isChurn && !this.initialTables.has(name);
  }

  /** @param installed the folded names of the tables at the last installation */
  recordStep(now: number, objects: readonly SchemaObject[], history: string, installed: Iterable<string>): void {
    if (now >= this.lastStepAt + MAX_PAUSE_MS) {
      this.initialTables = this.lastingTables = new Set(installed);
      this.mostObjects = -1;
    }
    this.lastingTables = this.lastingTables.intersection(new Set(objects.map(({ table }) => fold(table))));
    const lasting = objects.filter(({ table }) => this.lastingTables.has(fold(table))).map(({ sql }) => sql);
    const state = JSON.stringify([history, lasting.sort()]);
    if (state !== this.lastingState || objects.length > this.mostObjects) [this.progressAt, this.idleSteps] = [now, 0];
    else this.idleSteps++;
    [this.lastingState, this.mostObjects, this.lastStepAt] = [state, Math.max(this.mostObjects, objects.length), now];
  }
}
