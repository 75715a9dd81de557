/** Finds the edits of an older copy that could reach another record, because its new rows were renumbered later. */
import type { Database } from "../../core/database_interface.ts";
import { readSchema, type Table } from "../catalog/introspect.ts";
import { RowFinder } from "../catalog/table_reader.ts";
import type { ChangeLog, ClassifiedEntry } from "../changelog/change_log.ts";
import { fold, id } from "../driver/quote.ts";
import type { GapRows } from "../metadata/gap_rows.ts";
import { isIdenticalValue, OP_DELETE, OP_INSERT, type SqlValue } from "../../wire/change.ts";

/**
 * Lists the entries after `end` whose row's insert is set aside, if the snapshot may have another record under its ID.
 * @param gap given if its inserts are set aside too
 */
export function listStrayEntries(snapshot: Database, log: ChangeLog, end: number, gap?: GapRows): number[] {
  const { tables, encoding } = readSchema(snapshot, true);
  const table = tables.get(fold(log.shape.table));
  if (!table?.assignedKey) return [];
  const [finder, isSame] = [new RowFinder(snapshot, table, encoding), createMatcher(snapshot, table, log)];
  const readId = ({ values }: ClassifiedEntry) => values[log.shape.key[0]!] as bigint;
  const [edited, isUncaptured] = [new Set(log.readEntries(end, log.highest()).map(readId)), gap?.createInsertTest()];
  const rows = Map.groupBy(log.readEntries(0, log.highest()).filter((entry) => edited.has(readId(entry))), readId);
  return [...rows].flatMap(([rowId, all]) => {
    const reused = all.find(({ seq, op }) => seq > end && op === OP_INSERT)?.seq ?? Infinity;
    const entries = all.filter(({ seq }) => seq < reused);
    const later = entries.map(({ seq }) => seq).filter((seq) => seq > end);
    if (later.length === 0 || !(isUncaptured?.([rowId]) || entries.some(({ op }) => op === OP_INSERT))) return [];
    const row = finder.read([rowId]);
    const versions = entries.flatMap(({ op, values, before = values }) => op === OP_DELETE ? [] : [before, values]);
    return row === undefined || versions.some((values) => isSame(values, row)) ? [] : later;
  });
}

/** Two versions are one record if they are equal, or share a value that no other row of the snapshot has. */
function createMatcher(snapshot: Database, table: Table, { shape }: ChangeLog) {
  const columns = table.columns.filter((name) => name !== table.key[0] && shape.columns.includes(name));
  const distinctIds = new Map<string, Set<unknown>>();
  const isDistinct = (column: string, rowId: SqlValue) => {
    const sql = `SELECT ${id(table.key[0]!)} FROM ${id(table.name)} WHERE ${id(column)} IS NOT NULL
      GROUP BY ${id(column)} COLLATE BINARY HAVING count(*) = 1`;
    if (!distinctIds.has(column)) distinctIds.set(column, new Set(snapshot.prepare(sql).all().flat()));
    return distinctIds.get(column)!.has(rowId);
  };
  return (logged: readonly SqlValue[], row: readonly SqlValue[]): boolean => {
    const equal = columns.filter((name) =>
      isIdenticalValue(logged[shape.columns.indexOf(name)]!, row[table.columns.indexOf(name)]!)
    );
    return equal.length === columns.length || equal.some((name) => isDistinct(name, row[table.keyIndexes[0]!]!));
  };
}
