/** Invalidates a table's undo records before apply writes a row that they describe. Undoing would lose that change. */
import { type Change, OP_DELETE, type SqlValue } from "../../wire/change.ts";
import { canonicalKey } from "../../wire/row_key.ts";
import { toRow } from "./row_writes.ts";
import { type ColumnMapping, extractKey, type LocalTable } from "./table_mapping.ts";
import type { ApplyTransaction } from "./transaction.ts";

/** More rows than this are assumed to overlap, because comparing them would slow down apply. */
const MAX_COMPARED_ROWS = 200;

export function guardUndo(
  tx: ApplyTransaction,
  changes: readonly Change[],
  local: LocalTable,
  mapping: ColumnMapping,
): void {
  const { undo, log } = local;
  if (undo === undefined) return;
  tx.flushDeletions();
  undo.prune();
  if (log.lowest() === undefined) return;
  if (undo.hasBarrier || changes.length > MAX_COMPARED_ROWS) return undo.invalidate();
  const rows = undo.readAffectedRows().take(MAX_COMPARED_ROWS).toArray();
  if (rows.length === MAX_COMPARED_ROWS || overlaps(changes, rows, local, mapping)) undo.invalidate();
}

/** Returns true if a change has the key or a UNIQUE value of one of the rows. */
function overlaps(
  changes: readonly Change[],
  rows: readonly (readonly SqlValue[])[],
  local: LocalTable,
  mapping: ColumnMapping,
): boolean {
  const { table, writer } = local;
  const keys = new Set(rows.map((row) => writer.canonicalizeKey(writer.extractKey(row))));
  if (changes.some((change) => keys.has(writer.canonicalizeKey(extractKey(change, mapping))))) return true;
  if (table.uniques.length === 0) return false;
  const taken = new Set(rows.flatMap((row) => nameUniqueValues(local, row)));
  return changes.some((change) => {
    if (change.op === OP_DELETE) return false;
    const row = toRow(local, { key: extractKey(change, mapping), carried: mapping.carried, values: change.values });
    return nameUniqueValues(local, row).some((name) => taken.has(name));
  });
}

function nameUniqueValues({ table, writer }: LocalTable, row: readonly (SqlValue | undefined)[]): string[] {
  return writer.uniqueValues(row).flatMap((values, index) => {
    const collations = table.uniques[index]!.terms.map(({ collation }) => collation);
    return values === undefined || values.includes(null) ? [] : [`${index} ${canonicalKey(values, collations)}`];
  });
}
