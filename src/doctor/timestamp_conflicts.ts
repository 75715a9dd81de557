/** Recognizes conflicts in which two edits were merged, and only the column that records their time differs. */
import { isLastModifiedColumn } from "./coordination.ts";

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
    const differing = Object.keys(lost).filter((column) =>
      JSON.stringify(won[column]) !== JSON.stringify(lost[column])
    );
    return differing.every(isLastModifiedColumn) ? differing.map((column) => ({ table, column })) : [];
  });
  const groups = Map.groupBy(found, (entry) => JSON.stringify(entry));
  return [...groups.values()].map((group) => ({ ...group[0]!, count: group.length }));
}
