/** Who has which triggers on a table, and in which order SQLite fires them. */
import { isLaneTrigger } from "../metadata/id_partitions.ts";
import { fold } from "../driver/quote.ts";
import type { Schema, Trigger } from "../catalog/introspect.ts";
import { tableOfTrigger } from "../changelog/triggers.ts";

/** Triggers of one table: Marmot's, and the application's. */
export interface TableTriggers {
  readonly ours: Trigger[];
  readonly theirs: Trigger[];
}

/** By folded table, in the order of sqlite_schema */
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

/** SQLite fires the newest trigger first, and ours must see the row before another trigger's write to it is captured. */
export function isOvertaken({ ours, theirs }: TableTriggers): boolean {
  const oldest = Math.min(...ours.map(({ order }) => order));
  return theirs.some(({ order }) => order > oldest);
}
