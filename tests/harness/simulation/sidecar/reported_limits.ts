/** Recognizes the limits in limits.md and edge-cases.md. A difference counts as one only if a node has reported it. */
import type { LogFields } from "../../../../src/core/runtime_interface.ts";

/** The fields of an event, and whether its node was running on a restored file. */
export type Report = LogFields & { readonly isRestored: boolean };

/** Returns true if the events of a round explain every line of its failure. */
export function isReportedLimit(failure: string, reports: readonly Report[]): boolean {
  if ([isRejectedInsert, isUndoneByRepetition, isFalseRename].some((isLimit) => isLimit(failure, reports))) return true;
  return failure.split("\n").every((line) => isReported(line, reports));
}

/**
 * Recognizes one write that a node has lost after repeating a rebuild: an insert under a deleted row's ID, or an edit of
 * a new column in its own row, which the first run has missed. An unlogged write has another failure text.
 */
function isUndoneByRepetition(failure: string, reports: readonly Report[]): boolean {
  const [, table, writer] = /^row lost: (post|comment) \S+ \(inserted by (\w+)\)$/.exec(failure) ??
    /^update lost: (\w+) \S+ \(inserted by (\w+)\) has m\d+\w = null, not \S+ from \2$/.exec(failure) ?? [];
  const own = reports.filter(({ reporter }) => reporter === writer);
  return own.some(({ code, conflicts }) => code === "migration_repeated" && Number(conflicts) > 0) &&
    own.some(({ code, tables }) =>
      code === "uncaptured_writes_replaced" && String(tables).split(", ").includes(table!)
    );
}

/** Recognizes a dropped column's values in an added column, if a node has taken the two columns for one renamed column. */
function isFalseRename(failure: string, reports: readonly Report[]): boolean {
  const lines = failure.split("\n");
  const [changes, losses] = [lines.slice(0, lines.length / 2), lines.slice(lines.length / 2)];
  return changes.length === losses.length && changes.every((changed) => {
    const [, table, token, added, value] = /^value changed: (\w+) (\S+) .*has (\w+) = (\S+),/.exec(changed) ?? [];
    return losses.some((lost) => {
      const [, dropped] = /^lost silently: (\w+) /.exec(lost) ?? [];
      const reason = `renamed from ${dropped} to ${added}`;
      return lost.startsWith(`lost silently: ${dropped} = ${value} of ${table} ${token},`) &&
        reports.some((one) => one.code === "column_renamed" && one.table === table && one.reason === reason);
    });
  });
}

/** Recognizes one post that its own node could not fit into a migration, and its orphans. It must be in the conflict log. */
function isRejectedInsert(failure: string, reports: readonly Report[]): boolean {
  const [first, ...others] = failure.split("\n");
  const [, token, inserter] = /^row lost: post (\S+) \(inserted by (\w+)\)$/.exec(first!) ?? [];
  return token !== undefined && others.every((line) => line.endsWith(`has post = missing, not ${token}`)) &&
    reports.some(({ code, table, reporter }) =>
      code === "rows_do_not_fit" && table === "post" && reporter === inserter
    );
}

function isReported(difference: string, reports: readonly Report[]): boolean {
  const find = (code: string, name: string) =>
    reports.filter((one) =>
      one.code === code && String(one.table ?? one.tables ?? one.columns).split(", ").includes(name)
    );
  const has = (code: string, name: string) => find(code, name).length > 0;

  const [, table, lastColumn] = /^wrong schema: \w+ has (\w+)\(.*,(\w+)\)$/.exec(difference) ?? [];
  if (table) return has("column_values_uncertain", `${table}.${lastColumn}`);

  const [, overwritten] = /^lost silently: \w+ = \S+ of (\w+)/.exec(difference) ?? [];
  if (overwritten && has("conflicts_unchecked", overwritten)) return true;

  // Only the node that reads its insert back can notice that an equal concurrent one has set the same count.
  if (difference.startsWith("votes lost: ")) return has("conflicts_unchecked", "vote");

  const [, child] = /^lost silently: post = \S+ of (\w+)/.exec(difference) ?? [];
  if (child) return has("orphans_adopted", child);

  const [, referring, reference] = /^value changed: (\w+) .* has (\w+) = /.exec(difference) ?? [];
  if (referring && find("references_uncertain", referring).some(({ column }) => column === reference)) return true;

  const [, orphan] = /^update lost: (\w+) .* from ON DELETE SET NULL$/.exec(difference) ??
    /^delete lost: (\w+) .* deleted by ON DELETE CASCADE$/.exec(difference) ?? [];
  if (orphan && has("delete_action_rejected", orphan)) return true;

  const [, filled] = /^(?:value changed|update lost): (\w+)/.exec(difference) ?? [];
  if (filled) return find("rows_do_not_fit", filled).some(({ isRestored }) => isRestored);

  const [, doubled] = /^row doubled: (\w+)/.exec(difference) ?? [];
  return doubled !== undefined && has("rows_renumbered", doubled) &&
    (has("uncaptured_writes_replaced", doubled) || reports.some(({ code }) => code === "lost_changes_republished"));
}
