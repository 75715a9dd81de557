/** Separates capture triggers from application triggers and checks the order in which SQLite fires them. */
import { isLaneTrigger } from "../metadata/id_partitions.ts";
import { fold } from "../driver/quote.ts";
import type { Schema, Trigger } from "../catalog/introspect.ts";
import { tableOfTrigger } from "../changelog/triggers.ts";

/** The triggers of one table. */
export interface TableTriggers {
  readonly ours: Trigger[];
  readonly theirs: Trigger[];
}

/** Groups triggers by case-folded table name, in the order of sqlite_schema. ID partition triggers are omitted. */
export function triggersByTable({ triggers }: Schema): Map<string, TableTriggers> {
  const tables = new Map<string, TableTriggers>();
  for (const trigger of triggers) {
    if (isLaneTrigger(trigger.name)) continue;
    let table = tables.get(fold(trigger.table));
    if (table === undefined) tables.set(fold(trigger.table), table = { ours: [], theirs: [] });
    (tableOfTrigger(trigger.name) === undefined ? table.theirs : table.ours).push(trigger);
  }
  return tables;
}

/**
 * Returns true if an application trigger is newer than a capture trigger. SQLite fires the newest trigger first, and a
 * row must be captured before another trigger modifies it.
 */
export function isOvertaken({ ours, theirs }: TableTriggers): boolean {
  const oldest = Math.min(...ours.map(({ order }) => order));
  return theirs.some(({ order }) => order > oldest);
}
