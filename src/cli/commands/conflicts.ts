/** `marmot conflicts`: lists, restores or dismisses changes that lost a conflict. */
import { formatCount } from "../../core/format.ts";
import { formatConflicts } from "../../node/admin/conflict_format.ts";
import {
  dismissConflicts,
  listConflicts,
  readDroppedConflictCount,
  restoreConflicts,
} from "../../node/admin/conflicts.ts";
import { STDERR, writeStdio } from "../../runtime/stdio.ts";
import { describeDroppedConflicts } from "../../state/status.ts";
import { parseTimeArgument } from "../args/timestamps.ts";
import type { ConflictsRequest } from "../args/requests.ts";

/**
 * Runs the command and returns the text to print.
 * @throws MarmotError
 */
export async function conflicts(
  dbPath: string,
  { json, table, since, restore, dismiss, all }: ConflictsRequest,
  toJson: (value: unknown) => string,
): Promise<string> {
  if (restore.length > 0) return (await restoreConflicts(dbPath, restore)).join("\n");
  const filter = { table, since: since === undefined ? undefined : parseTimeArgument("--since", since) };
  if (dismiss.length > 0) {
    const count = dismissConflicts(dbPath, dismiss.includes("all") ? filter : dismiss);
    return `Dismissed ${formatCount(count, "conflict")}.`;
  }
  const found = await listConflicts(dbPath, filter);
  const format = () => formatConflicts(found, { all, dbPath });
  const dropped = readDroppedConflictCount(dbPath);
  if (dropped === 0) return json ? toJson(found) : format();
  const warning = `Not listed: ${describeDroppedConflicts(dropped)}.`;
  if (!json) return `${format()}\n${warning}`;
  // The JSON output is an array, which has no place for the count.
  writeStdio(STDERR, `# ${warning}\n`);
  return toJson(found);
}
