/** Separates capture triggers from application triggers and checks the order in which SQLite fires them. */
import { isPartitionTrigger } from "../metadata/id_partitions.ts";
import { fold } from "../driver/quote.ts";
import type { Schema, Trigger } from "../catalog/introspect.ts";
import { isUndoTrigger, parseTriggerName } from "../changelog/triggers.ts";
import { isReadOnlyTrigger } from "../changelog/read_only_triggers.ts";

/** The triggers of one table. */
export interface TableTriggers {
  readonly captureTriggers: Trigger[];
  readonly applicationTriggers: Trigger[];
}

/** Groups triggers by case-folded table name, in the order of sqlite_schema. Marmot's other triggers are omitted. */
export function groupTriggersByTable({ triggers }: Schema): Map<string, TableTriggers> {
  const tables = new Map<string, TableTriggers>();
  for (const trigger of triggers) {
    if (isPartitionTrigger(trigger.name) || isReadOnlyTrigger(trigger.name) || isUndoTrigger(trigger.name)) continue;
    let table = tables.get(fold(trigger.table));
    if (table === undefined) tables.set(fold(trigger.table), table = { captureTriggers: [], applicationTriggers: [] });
    (parseTriggerName(trigger.name) === undefined ? table.applicationTriggers : table.captureTriggers).push(trigger);
  }
  return tables;
}

/**
 * Returns true if an application trigger is newer than a capture trigger. SQLite fires the newest trigger first, and a
 * row must be captured before another trigger modifies it.
 */
export function hasNewerApplicationTrigger({ captureTriggers, applicationTriggers }: TableTriggers): boolean {
  const oldest = Math.min(...captureTriggers.map(({ order }) => order));
  return applicationTriggers.some(({ order }) => order > oldest);
}
