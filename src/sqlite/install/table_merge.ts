/** Applies the merge policy to one table during an installation. */
import type { Database } from "../../core/database_interface.ts";
import { isIdenticalValue, type SqlValue } from "../../wire/change.ts";
import { serializeKey } from "../../wire/row_key.ts";
import type { Table, Trigger } from "../catalog/introspect.ts";
import { deriveMergeRules, hasWritingBeforeTrigger, type MergeRules } from "../catalog/merge_rules.ts";
import { ChangeLog, type ClassifiedEntry } from "../changelog/change_log.ts";
import { recaptureRows } from "../changelog/recapture_rows.ts";
import { logName, type UpdateCapture } from "../changelog/triggers.ts";
import { isSameClassification, OP_MERGED_UPDATE, UpdateClassifier } from "../changelog/update_classifier.ts";
import { id } from "../driver/quote.ts";
import type { TextEncoding } from "../driver/values.ts";
import { type MergePolicy, resolveTablePolicy } from "../metadata/merge_policy.ts";
import type { SchemaHistory } from "../metadata/schema_history.ts";
import { computeRowDigest } from "../../wire/row_digest.ts";

/** Returns what a table's update trigger must log. */
export function chooseUpdateCapture(
  policy: MergePolicy,
  table: Table,
  names: SchemaHistory,
  applicationTriggers: readonly Trigger[],
): UpdateCapture {
  if (resolveTablePolicy(policy, table, names).mode === "row") return "upsert";
  // In both cases the row can change between OLD and NEW in ways that the update itself does not show.
  return table.cascadesOnUpdate === "any" || hasWritingBeforeTrigger(applicationTriggers) ? "whole row" : "patch";
}

/**
 * Returns the rules for a table's change log. After a switch to whole rows, they remain until the updates that were
 * logged under them have left the log.
 */
export function chooseMergeRules(
  db: Database,
  policy: MergePolicy,
  table: Table,
  names: SchemaHistory,
  previous: MergeRules | undefined,
  logsPatches: boolean,
): MergeRules | undefined {
  const { mode, max, sum } = resolveTablePolicy(policy, table, names);
  if (mode === "column") return deriveMergeRules(table, max, logsPatches ? sum : []);
  if (previous === undefined) return undefined;
  const hasUpdates = db.prepare(`SELECT 1 FROM ${id(logName(table.name))} WHERE op >= ${OP_MERGED_UPDATE} LIMIT 1`);
  return hasUpdates.get() === undefined ? undefined : deriveMergeRules(table, previous.max, previous.sum);
}

/**
 * Logs the rows again whose pending updates have a different meaning under new rules. Such an update may already be
 * published, or merged with remote changes, under the previous rules. The new entry settles the row on every node.
 */
export function recaptureReclassifiedRows(
  db: Database,
  table: Table,
  encoding: TextEncoding,
  previous: MergeRules | undefined,
  merge: MergeRules | undefined,
): void {
  if (previous === undefined || merge === undefined || JSON.stringify(previous) === JSON.stringify(merge)) return;
  const previousClassifier = new UpdateClassifier(table.columns, table.keyIndexes, previous);
  recaptureMatching(db, table, encoding, merge, 0, ({ before, values, classification }) => {
    return classification !== undefined &&
      !isSameClassification(previousClassifier.classify(before, values), classification);
  });
}

/**
 * Logs the rows again whose pending updates may have started or ceased to assign unchanged blobs, because columns were
 * added or dropped. Such an update may already be published with its previous meaning.
 */
export function recaptureResentBlobs(
  db: Database,
  table: Table,
  encoding: TextEncoding,
  merge: MergeRules | undefined,
  added: readonly string[],
): void {
  if (merge === undefined) return;
  const classifier = new UpdateClassifier(table.columns, table.keyIndexes, merge);
  recaptureMatching(db, table, encoding, merge, 0, ({ before, values }) => {
    return before !== undefined && classifier.findResendableBlobs(values).length > 0 &&
      table.columns.every((column, i) => added.includes(column) || isIdenticalValue(before[i]!, values[i]!));
  });
}

/**
 * Logs the rows again whose patches after entry `since` do not continue the row's previous entry. A trigger that is
 * newer than the capture triggers reverses entries, and a later patch would not correct the other columns.
 */
export function recaptureMisorderedPatches(
  db: Database,
  table: Table,
  encoding: TextEncoding,
  merge: MergeRules | undefined,
  since: number,
): void {
  if (merge === undefined) return;
  const digests = new Map<string, bigint>();
  recaptureMatching(db, table, encoding, merge, since, ({ before, values }, row) => {
    const previous = digests.get(row);
    digests.set(row, computeRowDigest(values));
    return before !== undefined && previous !== undefined && previous !== computeRowDigest(before);
  });
}

/** Logs the current state of each row that has a matching entry after `since`. */
function recaptureMatching(
  db: Database,
  table: Table,
  encoding: TextEncoding,
  merge: MergeRules,
  since: number,
  matches: (entry: ClassifiedEntry, row: string) => boolean,
): void {
  const { name, columns, keyIndexes, collations, fingerprint, nullableKey } = table;
  const shape = { table: name, columns, key: keyIndexes, collations, fingerprint, nullableKey, merge, affinities: [] };
  const log = new ChangeLog(db, { ...shape, backfilledThrough: new Map() }, encoding);
  const keys = new Map<string, SqlValue[]>();
  for (const entry of log.readEntries(since, log.highest())) {
    const key = keyIndexes.map((column) => entry.values[column]!);
    const row = serializeKey(key, collations);
    if (matches(entry, row)) keys.set(row, key);
  }
  recaptureRows(db, table, [...keys.values()], encoding, OP_MERGED_UPDATE);
}
