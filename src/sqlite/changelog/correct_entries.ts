/** Brings a change log up to date after its table was written without triggers. */
import type { Database } from "../../core/database_interface.ts";
import { isIdenticalValue, OP_DELETE, type Values } from "../../wire/change.ts";
import { KEEP, larger, RAISE } from "../../wire/patch.ts";
import { serializeKey } from "../../wire/row_key.ts";
import type { Table } from "../catalog/introspect.ts";
import type { MergeRules } from "../catalog/merge_rules.ts";
import { RowFinder } from "../catalog/table_reader.ts";
import type { TextEncoding } from "../driver/values.ts";
import { ChangeLog, type ClassifiedEntry } from "./change_log.ts";
import { findDisplacedKeys } from "./displaced_keys.ts";
import { EntryWriter } from "./entry_writer.ts";
import { ChangeLogMigrator } from "./log_migration.ts";
import { recaptureRows } from "./recapture_rows.ts";
import { markEntries } from "./stamp_marks.ts";
import { OP_BEFORE_IMAGE, OP_MERGED_UPDATE, OP_WITHDRAWN } from "./update_classifier.ts";

/**
 * Logs the values again that the pending entries would undo. With column merge it logs no others, because those would
 * overwrite the concurrent updates of other nodes.
 * @param areRemote true if those values have come from other nodes, whose later changes must therefore replace them
 */
export function correctEntries(
  db: Database,
  table: Table,
  encoding: TextEncoding,
  merge: MergeRules | undefined,
  areRemote = false,
): void {
  const shape = { ...table, table: table.name, key: table.keyIndexes, merge, backfilledThrough: new Map() };
  const log = new ChangeLog(db, { ...shape, affinities: [] }, encoding);
  const finder = new RowFinder(db, table, encoding);
  // The rows that the entries would leave different from the table's. `published` is undefined after a delete.
  const stale = new Map<string, { key: Values; row: Values | undefined; published: Values | undefined }>();
  const [patches, wholeRows]: [number[], number[]] = [[], []];
  for (const entry of log.readEntries(0, log.highest()).filter(({ op }) => op < OP_WITHDRAWN)) {
    if (entry.classification?.kind === "patch") patches.push(entry.seq);
    else if (entry.op !== OP_DELETE) wholeRows.push(entry.seq);
    const key = table.keyIndexes.map((index) => entry.values[index]!);
    const [name, row] = [serializeKey(key, table.collations), finder.read(key)];
    const published = applyEntry(stale.get(name)?.published ?? row ?? entry.values, entry);
    const isCurrent = row && published
      ? row.every((value, i) => isIdenticalValue(value, published[i]!))
      : row === published;
    if (isCurrent) stale.delete(name);
    else stale.set(name, { key, row, published });
  }
  const displaced = findDisplacedKeys(db, table, table.uniques, encoding);
  const writer = new EntryWriter(db, table, encoding);
  for (const { key, row, published } of stale.values()) {
    if (row && published && merge) {
      writer.add({ op: OP_BEFORE_IMAGE, values: published });
      writer.add({ op: OP_MERGED_UPDATE, values: row });
      if (areRemote) markEntries(db, table.name, log.highest() - 1, "patch");
    } else recaptureRows(db, table, [key], encoding);
  }
  // After an image, no entry is in flight without the columns that it has added.
  new ChangeLogMigrator(db).recaptureDisplacedRows(table, table.uniques, patches, areRemote ? wholeRows : []);
  recaptureRows(db, table, displaced, encoding);
}

function applyEntry(row: Values, { op, classification, values }: ClassifiedEntry): Values | undefined {
  if (op === OP_DELETE) return undefined;
  if (classification?.kind !== "patch") return values;
  const { patch } = classification;
  return values.map((value, i) => patch[i] === KEEP ? row[i]! : patch[i] === RAISE ? larger(row[i]!, value) : value);
}
