/** `marmot merge`: shows and sets how concurrent updates are merged, for the cluster and for each table. */
import { type MergeRequest, requestMergePolicy, type TableReport } from "../../app/merge_settings.ts";
import { alignColumns, formatCommand } from "../../core/format.ts";
import { pollUntil } from "../../core/retry.ts";
import type { MergePolicy } from "../../sqlite/metadata/merge_policy.ts";
import { findDatabase, isRunning } from "../../state/data_directory.ts";
import { toOperationContext } from "./connect.ts";
import type { CommandContext } from "./context.ts";
import { printError, type Report } from "./output.ts";

/** How long to wait for the local node to adopt a new policy. */
const ADOPTION_TIMEOUT_MS = 10_000;
const ADOPTION_POLL_MS = 50;

/**
 * Changes the policy if requested, and reports it.
 * @throws MarmotError as `requestMergePolicy` does
 */
export async function merge(context: CommandContext, request: MergeRequest): Promise<Report> {
  const { policy, isChange, warning, isAdopted, report } = await requestMergePolicy(
    toOperationContext(context),
    request,
  );
  if (warning !== undefined) printError(`Warning: ${warning}`);
  if (isChange) await waitForAdoption(context, isAdopted);
  const json = { merge: policy.mode, adopted: isAdopted(), tables: report() };
  return { text: format(policy, json.tables, json.adopted, context.dbPath), json };
}

async function waitForAdoption(
  { dbPath, runtime: { clock }, signal }: CommandContext,
  isAdopted: () => boolean,
): Promise<void> {
  const place = findDatabase(dbPath, false);
  const isOver = () => isAdopted() || !isRunning(place);
  await pollUntil(isOver, ADOPTION_POLL_MS, clock, signal, ADOPTION_TIMEOUT_MS);
}

function format({ mode }: MergePolicy, reports: readonly TableReport[], isAdopted: boolean, dbPath: string): string {
  const summary = mode === "column"
    ? "By default, concurrent updates are merged by column."
    : `By default, an update replaces the whole row. To merge by column, run \`${
      formatCommand("merge", dbPath)
    } --by column\`.`;
  const lines = alignColumns(reports.map(({ table, merge, max, sum, groups, reason }) => {
    const notes = [
      ...reason === undefined ? [] : [reason],
      ...max.length > 0 ? [`larger value wins: ${max.join(", ")}`] : [],
      ...sum === undefined ? [] : [`changes add up: ${sum.join(", ")}`],
      ...groups.map((group) => `merged together: ${group.join(", ")}`),
    ];
    return [table, merge.padEnd("column".length), notes.join("; ")];
  }));
  const adoption = isAdopted
    ? []
    : ["", "This node has not adopted the policy yet. It does so once it runs and is connected."];
  return [summary, "", ...lines, ...adoption].join("\n");
}
