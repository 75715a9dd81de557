/** Formats findings as the report of `marmot doctor` and as the summaries of other commands. */
import { formatCommand, formatCount, joinLines } from "../core/format.ts";
import { completeMessage } from "../state/remedies.ts";
import type { ExaminedStatus } from "./examine.ts";
import { type Finding, type FindingItem, type Findings, splitRemedy } from "./findings.ts";

const WIDTH = 100;
const INDENT = " ".repeat(2);
const LABEL_WIDTH = 8;
/** Longer lists are cut, so that the report stays short. */
const MAX_NAMES = 12;
const MAX_DETAILS = 5;
/** Matches where a line may break. A command in backticks or a rule such as --proxy-write "GET /*" stays whole. */
const BREAKABLE_SPACE = /(?<!--proxy-write(?: "[^" ]+)?|`marmot(?: [^`]*)?) /;
const NOT_CHECKED = `Not checked: what the application does. Writing on several nodes is unsafe if it chooses IDs or
unique names itself, computes values from earlier ones, or caches rows in memory. For a web site,
\`marmot serve\` with --proxy lets only one node write at a time; see \`marmot serve --help\`.
Otherwise, test it with concurrent writes, then run \`marmot conflicts\` and \`marmot verify\`.`;

/** @param isLeased whether the application writes under the write lease */
export function formatFindings(report: Findings, dbPath: string, isLeased = false): string {
  const blocks = report.findings.map((finding) => joinLines(formatFinding(finding)));
  const totals = blocks.length === 0
    ? `No problems found in ${dbPath}.`
    : `Found ${formatTotals(report)} in ${dbPath}.`;
  // A report without errors is easily taken as proof that the application can write on several nodes.
  if (report.errors === 0 && !isLeased) blocks.push(completeMessage(NOT_CHECKED, { dbPath }));
  if (report.excluded?.length) {
    blocks.push(
      joinLines(["Excluded tables, whose rows exist only on this node:", ...wrap(report.excluded.join(", "), "-", 2)]),
    );
  }
  return [...blocks, totals].join("\n\n");
}

/** Returns one line with the totals and the errors' titles, or undefined if there are no findings. */
export function formatSummary(
  { doctor: report, doctorFailure }: Pick<ExaminedStatus, "doctor" | "doctorFailure">,
  dbPath: string,
): string | undefined {
  if (report === undefined) return `the checks failed: ${doctorFailure}`;
  if (report.findings.length === 0) return undefined;
  const errors = report.findings.filter(({ severity }) => severity === "error").map(({ title }) => title);
  const titles = errors.length === 0 ? "" : ` (${errors.join("; ")})`;
  return `${formatTotals(report)}${titles}; run ${formatCommand("doctor", dbPath)}`;
}

/** Joins names, as in "a, b and 3 more". */
export function formatNames(names: readonly string[]): string {
  const more = names.length - MAX_NAMES;
  return more > 1 ? `${names.slice(0, MAX_NAMES).join(", ")} and ${more} more` : names.join(", ");
}

function formatTotals({ errors, warnings }: Findings): string {
  const counts = [[errors, "error"], [warnings, "warning"]] as const;
  return counts.filter(([count]) => count > 0).map(([count, noun]) => formatCount(count, noun)).join(" and ");
}

export function formatFinding({ severity, title, items, consequence, remedy }: Finding): string[] {
  // A remedy's command gets a line of its own, so that it is never wrapped and can be pasted.
  const { advice, command } = splitRemedy(remedy);
  return [
    `${severity.toUpperCase()}: ${title}`,
    ...formatItems(items),
    ...wrap(consequence, "Effect:"),
    ...wrap(advice, "Remedy:"),
    ...command === undefined ? [] : [`${INDENT}${" ".repeat(LABEL_WIDTH)}${command}`],
  ];
}

/** Lists the items. Tables with the same detail share a line. */
function formatItems(items: readonly FindingItem[]): string[] {
  const groups = [...Map.groupBy(items, ({ detail, sql, command }) => JSON.stringify([detail, sql, command])).values()];
  const lines = groups.slice(0, MAX_DETAILS).flatMap((group) => {
    const { detail, sql, command = sql } = group[0]!;
    const text = [formatNames(group.flatMap(({ table }) => table ?? [])), detail].filter(Boolean).join(": ");
    return [...wrap(text, "-", 2), ...command === undefined ? [] : [`${INDENT}  ${command}`]];
  });
  const more = groups.slice(MAX_DETAILS).flat().length;
  return more === 0 ? lines : [...lines, `${INDENT}- and ${more} more; --json lists all`];
}

/** Wraps text with a label and a hanging indent. */
function wrap(text: string, label: string, labelWidth = LABEL_WIDTH): string[] {
  const lines: string[] = [];
  for (const word of text.split(BREAKABLE_SPACE)) {
    const last = lines.at(-1);
    if (last !== undefined && last.length + 1 + word.length <= WIDTH) lines[lines.length - 1] += ` ${word}`;
    else lines.push(`${INDENT}${(last === undefined ? label : "").padEnd(labelWidth)}${word}`);
  }
  return lines;
}
