/** Finds the edits of an older copy that could reach another record, because its new rows were renumbered later. */
import type { Database } from "../../core/database_interface.ts";
import { readForeignKeys } from "../catalog/foreign_keys.ts";
import { readSchema, type Table } from "../catalog/introspect.ts";
import { RowFinder } from "../catalog/table_reader.ts";
import type { ChangeLog, ClassifiedEntry } from "../changelog/change_log.ts";
import { fold, id } from "../driver/quote.ts";
import type { GapRows } from "../metadata/gap_rows.ts";
import { isIdenticalValue, OP_DELETE, OP_INSERT, type SqlValue } from "../../wire/change.ts";
import { serializeKey } from "../../wire/row_key.ts";

/** A change log whose entries up to `end` are set aside. */
interface OldLog {
  readonly log: ChangeLog;
  readonly end: number;
  /** Given if its inserts are set aside too. */
  readonly gap: GapRows | undefined;
}

/** The later entries of one row, which depend on the record that had `rowId` in the older copy. */
interface Edit {
  readonly table: string;
  readonly rowId: bigint;
  readonly seqs: number[];
}

/**
 * Lists the later entries that edit or refer to a row whose insert is set aside, if the snapshot may have another record
 * under its ID.
 * @param logs by folded table name
 */
export function listStrayEdits(db: Database, snapshot: Database, logs: ReadonlyMap<string, OldLog>): Edit[] {
  const [{ tables, encoding }, foreignKeys] = [readSchema(snapshot, true), readForeignKeys(db)];
  return [...logs].flatMap(([name, { log, end, gap }]) => {
    const table = tables.get(name);
    if (!table?.assignedKey || (end === 0 && gap === undefined)) return [];
    const [finder, isSame] = [new RowFinder(snapshot, table, encoding), createMatcher(snapshot, table, log)];
    const references = foreignKeys.filter(({ from, to }) => to === name && logs.has(from)).flatMap((key) => {
      const column = key.columns[key.parents.length === 0 ? 0 : key.parents.indexOf(fold(table.key[0]!))];
      return column === undefined ? [] : listNewReferences(logs.get(key.from)!, column);
    });
    const readId = ({ values }: ClassifiedEntry) => values[log.shape.key[0]!] as bigint;
    const [children, isUncaptured] = [Map.groupBy(references, ({ rowId }) => rowId), gap?.createInsertTest()];
    const used = new Set(log.readEntries(end, log.highest()).map(readId)).union(children);
    const rows = Map.groupBy(log.readEntries(0, log.highest()).filter((entry) => used.has(readId(entry))), readId);
    return [...rows].flatMap(([rowId, all]) => {
      const reused = all.find(({ seq, op }) => seq > end && op === OP_INSERT)?.seq ?? Infinity;
      const entries = all.filter(({ seq }) => seq < reused);
      if (entries.length === 0 || !(isUncaptured?.([rowId]) || entries.some(({ op }) => op === OP_INSERT))) return [];
      const row = finder.read([rowId]);
      const versions = entries.flatMap(({ op, values, before = values }) => op === OP_DELETE ? [] : [before, values]);
      if (row === undefined || versions.some((values) => isSame(values, row))) return [];
      const seqs = entries.map(({ seq }) => seq).filter((seq) => seq > end);
      return [{ table: name, rowId, seqs }, ...children.get(rowId) ?? []];
    });
  });
}

/** Lists the remaining rows whose value in `column` a later entry has written. */
function listNewReferences({ log, end }: OldLog, column: string): Edit[] {
  const { table, columns, key, collations } = log.shape;
  const index = columns.map(fold).indexOf(column);
  const nameRow = ({ values }: ClassifiedEntry) => serializeKey(key.map((i) => values[i]!), collations);
  return [...Map.groupBy(log.readEntries(end, log.highest()), nameRow).values()].flatMap((entries) => {
    const { op, values: { [index]: rowId } } = entries.at(-1)!;
    if (op === OP_DELETE || typeof rowId !== "bigint" || entries[0]!.before?.[index] === rowId) return [];
    return { table: fold(table), rowId, seqs: entries.map(({ seq }) => seq) };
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
