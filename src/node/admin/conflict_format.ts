/** Formats the text of `marmot conflicts`: a summary by table and kind, then the columns that differ in each entry. */
import {
  alignColumns,
  formatCommand,
  formatCount,
  joinLines,
  quoteShellWord,
  SHORT_ID_LENGTH,
} from "../../core/format.ts";
import { toApplicationName } from "../../core/table_filter.ts";
import { sum } from "../../core/numbers.ts";
import { findTimestampConflicts } from "../../doctor/timestamp_conflicts.ts";
import { UNKNOWN_ORIGIN } from "../../replication/apply/precedence.ts";
import { type ConflictKind, losesRecord, REPLACED_PREFIX, UNCAPTURED_SUFFIX } from "../../sqlite/metadata/conflicts.ts";
import { COUNT_COLUMN } from "../../wire/counted_rows.ts";
import type { ConflictReport, ConflictSide } from "./conflicts.ts";

/** Without --all, the list is limited so that the summary stays in view. */
const MAX_LISTED_CONFLICTS = 10;
const MAX_LISTED_RUNS = 10;
const MAX_VALUE_LENGTH = 44;
/** The number of equal characters shown before the first difference in a long value. */
const CONTEXT_LENGTH = 12;
/** Characters that look like a plain space, or like nothing. */
const INVISIBLE_CHARACTER = /(?! )[\p{Zs}\p{Cf}]/gu;

const KIND_DESCRIPTIONS: Readonly<Record<ConflictKind, string>> = {
  "insert/insert": "two nodes inserted rows with the same ID; one row was overwritten",
  "update/update": "two nodes updated the same row",
  "update/delete": "one node updated the row and another deleted it",
  "displaced": "another row has the same UNIQUE value; one row was deleted",
  "skipped": "the change did not fit its table and was skipped; it may be lost",
  "rewound": "the write was not confirmed when its node lost the write lease, and was undone",
  "renumbered": "rows have new IDs; a reference to an old ID can name another row",
};
const UNCAPTURED_NOTE =
  "The loser's node had rebuilt the table. If it did not write this row then, nothing was lost. " +
  "To capture such writes, start the application with `marmot run`.";
const SNAPSHOT_NOTE = "The loser is from a resync or migration. If the winner's node had seen it, nothing was lost.";

export interface ConflictFormatOptions {
  /** List every conflict. By default, only the first unresolved ones are listed. */
  readonly all?: boolean;
  /** The database path to use in suggested commands. */
  readonly dbPath?: string;
}

/** The unresolved conflicts of one table that have the same description. */
interface Group extends Pick<ConflictReport, "id" | "table" | "kind"> {
  readonly count: number;
}

interface Survey {
  /** The last entries that have lost or moved a row, the last of the other unresolved ones, and the last resolved ones. */
  readonly ranks: readonly (readonly ConflictReport[])[];
  readonly groups: readonly Group[];
  readonly resolved: number;
  /** The last-modified columns that were the only difference in a conflict. */
  readonly timestamps: readonly { readonly table: string; readonly column: string }[];
}

/** Formats conflicts as the text that `marmot conflicts` prints. Lost and moved rows come first, then newer conflicts. */
export function formatConflicts(
  conflicts: Iterable<ConflictReport>,
  { all = false, dbPath }: ConflictFormatOptions = {},
): string {
  const { ranks, groups, resolved, timestamps } = survey(conflicts, all ? Infinity : MAX_LISTED_CONFLICTS);
  const unresolved = sum(groups.map(({ count }) => count));
  if (unresolved + resolved === 0) return "No conflicts.";
  const sorted = ranks.flatMap((entries) => entries.toReversed());
  const listed = all ? sorted : sorted.slice(0, Math.min(unresolved, MAX_LISTED_CONFLICTS));
  const lines = [...formatSummary(groups, unresolved), ...listed.flatMap((conflict) => ["", ...formatEntry(conflict)])];
  const hidden = [
    ...unresolved > listed.length ? [`${unresolved - listed.length} more unresolved`] : [],
    ...resolved > 0 && !all ? [`${resolved} resolved`] : [],
  ];
  if (hidden.length > 0) lines.push("", `Not shown: ${hidden.join(" and ")}. Use --all to list them.`);
  if (unresolved === 0) return joinLines(lines);
  const command = dbPath === undefined ? "marmot conflicts" : formatCommand("conflicts", dbPath);
  const lost = groups.find(({ kind }) => kind !== "renumbered");
  const advice = alignColumns([
    ...lost === undefined ? [] : [
      ["To write a losing row back:", `${command} --restore ID`],
      ["To keep the winner:", `${command} --dismiss ID`],
      [
        "To keep all winners in a table:",
        `${command} --dismiss all --table ${quoteShellWord(toApplicationName(lost.table))}`,
      ],
    ],
    ...groups.some(({ kind }) => kind === "renumbered")
      ? [["Once no old ID is in use:", `${command} --dismiss ID`]]
      : [],
  ]);
  if (timestamps.length > 0) {
    const merge = dbPath === undefined ? "marmot merge" : formatCommand("merge", dbPath);
    advice.push("", "Some conflicts concern only a last-modified time. To keep the later time from now on:");
    for (const { table, column } of timestamps.slice(0, MAX_LISTED_CONFLICTS)) {
      advice.push(`  ${merge} ${quoteShellWord(table)} --max ${quoteShellWord(column)}`);
    }
  }
  return joinLines([...lines, "", ...advice]);
}

/** Reads the conflicts once, and keeps at most `limit` entries of each rank. */
function survey(conflicts: Iterable<ConflictReport>, limit: number): Survey {
  const ranks: ConflictReport[][] = [[], [], []];
  const groups = new Map<string, Group>();
  const timestamps = new Map<string, Survey["timestamps"][number]>();
  let resolved = 0;
  for (const conflict of conflicts) {
    const { id, table, kind, renumbered, resolution } = conflict;
    const entries = ranks[resolution ? 2 : losesRecord(kind) || renumbered ? 0 : 1]!;
    if (entries.push(conflict) > limit) entries.shift();
    if (resolution) {
      resolved++;
      continue;
    }
    const name = `${describeConflict(conflict)} ${table}`;
    groups.set(name, { id, table, kind, count: (groups.get(name)?.count ?? 0) + 1 });
    for (const found of findTimestampConflicts([conflict])) timestamps.set(JSON.stringify(found), found);
  }
  const sorted = [...groups.values()]
    .sort((a, b) => Number(losesRecord(b.kind)) - Number(losesRecord(a.kind)) || b.count - a.count);
  return { ranks, groups: sorted, resolved, timestamps: [...timestamps.values()] };
}

export function describeConflict({ id, kind }: Pick<ConflictReport, "id" | "kind">): string {
  if (id.startsWith(`${REPLACED_PREFIX}-`)) return "a forced restore replaced newer values";
  return id.startsWith("orphan-") ? "the row's parent was removed, so ON DELETE was applied" : KIND_DESCRIPTIONS[kind];
}

function formatSummary(groups: readonly Group[], unresolved: number): string[] {
  if (groups.length === 0) return ["No unresolved conflicts."];
  const lost = sum(groups.filter(({ kind }) => losesRecord(kind)).map(({ count }) => count));
  const rows = groups.map((
    group,
  ) => [`  ${toApplicationName(group.table)}`, String(group.count), describeConflict(group)]);
  const losses = lost === 0 ? "" : `, including ${formatCount(lost, "lost record")}`;
  return [
    `${formatCount(unresolved, "unresolved conflict")}${losses}:`,
    ...alignColumns(rows),
  ];
}

function formatEntry(conflict: ConflictReport): string[] {
  const { id, time, winner, loser, renumbered, resolution } = conflict;
  const state = resolution ? `  (${resolution})` : "";
  const title = (name: string, { node }: ConflictSide) => `${name} (node ${node.slice(0, SHORT_ID_LENGTH)})`;
  const cells = renumbered
    ? [[title("old ID", loser), "new ID"], ...formatRuns(renumbered.runs)]
    : [["", title("winner", winner), title("loser", loser)], ...listDifferences(conflict)];
  return [
    `${id}  ${time}${state}`,
    `  ${nameRow(conflict)}: ${describeConflict(conflict)}`,
    ...listNotes(conflict).map((note) => `  ${note}`),
    ...alignColumns(cells).map((line) => `    ${line}`),
  ];
}

/** Returns the table and the key, as in "page (id = 1)". */
export function nameRow({ table, winner, loser, key = [] }: ConflictReport): string {
  const row = loser.row ?? winner.row ?? {};
  const keyText = key.map((column) => `${column} = ${shorten(formatValue(row[column]), 0)}`).join(", ");
  return `${toApplicationName(table)}${keyText === "" ? "" : ` (${keyText})`}`;
}

/** Lists the reasons why an entry may not be a loss. */
export function listNotes({ id, kind, loser }: ConflictReport): string[] {
  return [
    ...id.endsWith(UNCAPTURED_SUFFIX) && kind !== "insert/insert" ? [UNCAPTURED_NOTE] : [],
    ...loser.node === UNKNOWN_ORIGIN ? [SNAPSHOT_NOTE] : [],
  ];
}

/** Returns the old and new IDs of the first runs. */
export function formatRuns(runs: NonNullable<ConflictReport["renumbered"]>["runs"]): string[][] {
  const listed = runs.slice(0, MAX_LISTED_RUNS).map(({ oldId, newId, rows }) =>
    [oldId, newId].map((first) => rows === 1 ? `${first}` : `${first} to ${BigInt(first) + BigInt(rows - 1)}`)
  );
  return runs.length > listed.length ? [...listed, ["…", `--json lists all ${runs.length} runs`]] : listed;
}

/** Returns the name, winning value and losing value of each column that differs or is part of the UNIQUE value. */
export function listDifferences({ kind, winner, loser, key = [], unique = [] }: ConflictReport): string[][] {
  const columns = [...new Set([...Object.keys(winner.row ?? {}), ...Object.keys(loser.row ?? {})])];
  // The table may still have an earlier version of a skipped row.
  const absent = kind === "skipped" && winner.row === null ? "(not written)" : "(deleted)";
  const cell = ({ row }: ConflictSide, column: string) => row === null ? absent : formatValue(row[column]);
  const isDeletion = winner.row === null || loser.row === null;
  // The key is in the heading, and repeating it is only useful if the table has no other column.
  const compared = isDeletion && columns.length > key.length ? columns.filter((name) => !key.includes(name)) : columns;
  return compared.flatMap((column) => {
    const [won, lost] = [cell(winner, column), cell(loser, column)];
    const label = column === COUNT_COLUMN
      ? "(number of copies)"
      : unique.includes(column)
      ? `${column} (UNIQUE)`
      : column;
    if (won === lost) return unique.includes(column) ? [[label, shorten(won, 0), shorten(lost, 0)]] : [];
    let common = 0;
    while (won[common] === lost[common]) common++;
    const isVisible = common < MAX_VALUE_LENGTH - CONTEXT_LENGTH ||
      Math.max(won.length, lost.length) <= MAX_VALUE_LENGTH;
    const start = isVisible ? 0 : common - CONTEXT_LENGTH;
    return [[label, shorten(won, start), shorten(lost, start)]];
  });
}

/** Formats a value on one line. JSON quoting escapes the control characters in text. */
function formatValue(value: unknown): string {
  if (value === undefined) return "(absent)";
  if (value === null) return "NULL";
  if (typeof value === "object" && "hex" in value) return `x'${value.hex}'`;
  if (typeof value !== "string") return String(value);
  return JSON.stringify(value).replace(INVISIBLE_CHARACTER, (found) => `\\u{${found.codePointAt(0)!.toString(16)}}`);
}

function shorten(text: string, start: number): string {
  const end = start + MAX_VALUE_LENGTH;
  return `${start > 0 ? "…" : ""}${text.slice(start, end)}${text.length > end ? "…" : ""}`;
}
