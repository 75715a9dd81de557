/** Recognizes conflicts in which two edits were merged, and only the column that records their time differs. */
import { isDeepStrictEqual } from "node:util";
import type { Database } from "../core/database_interface.ts";
import { hasInternalTables } from "../sqlite/catalog/internal_tables.ts";
import { fold } from "../sqlite/driver/quote.ts";
import { readConflicts, toRowRecord } from "../sqlite/metadata/conflicts.ts";
import { readCapturedTables } from "../sqlite/metadata/id_partitions.ts";
import { readMergePolicy, resolveTablePolicy } from "../sqlite/metadata/merge_policy.ts";
import { isLastModifiedColumn } from "./coordination.ts";
import type { Observations } from "./findings.ts";

type Row = Readonly<Record<string, unknown>> | null;

interface ComparedConflict {
  readonly table: string;
  readonly kind: string;
  readonly winner: { readonly row: Row };
  readonly loser: { readonly row: Row };
}

/** Returns each column that `marmot merge --max` should cover, with the number of conflicts that it caused. */
export function findTimestampConflicts(
  conflicts: readonly ComparedConflict[],
): { readonly table: string; readonly column: string; readonly count: number }[] {
  const found = conflicts.flatMap(({ table, kind, winner: { row: won }, loser: { row: lost } }) => {
    if (kind !== "update/update" || won === null || lost === null) return [];
    const differing = Object.keys(lost).filter((column) => !isDeepStrictEqual(won[column], lost[column]));
    return differing.every(isLastModifiedColumn) ? differing.map((column) => ({ table, column })) : [];
  });
  const groups = Map.groupBy(found, (entry) => JSON.stringify(entry));
  return [...groups.values()].map((group) => ({ ...group[0]!, count: group.length }));
}

/** Examines the unresolved conflicts of the tables that have a last-modified column without --max. */
export function checkTimestampConflicts(db: Database): Observations {
  if (!hasInternalTables(db)) return {};
  const [{ tables, names }, policy] = [readCapturedTables(db), readMergePolicy(db)];
  const items = tables.filter(({ columns }) => columns.some(isLastModifiedColumn)).flatMap((table) => {
    const conflicts = readConflicts(db, { table: table.name }).filter(({ resolution }) => resolution === null)
      .map(({ kind, winner, loser }) => ({
        table: table.name,
        kind,
        winner: { row: toRowRecord(winner) },
        loser: { row: toRowRecord(loser) },
      }));
    const { max } = resolveTablePolicy(policy, table, names);
    return findTimestampConflicts(conflicts).filter(({ column }) => !max.includes(fold(column)));
  });
  return { timestamp_conflicts: items.map(({ table, column, count }) => ({ table, detail: column, rows: count })) };
}
