/** `marmot conflicts`: lists or restores changes that lost a conflict. */
import {
  formatConflicts,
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
  { json, table, since, restore }: ConflictsRequest,
  toJson: (value: unknown) => string,
): Promise<string> {
  if (restore.length > 0) return (await restoreConflicts(dbPath, restore)).join("\n");
  const found = await listConflicts(dbPath, {
    table,
    since: since === undefined ? undefined : parseTimeArgument("--since", since),
  });
  const dropped = readDroppedConflictCount(dbPath);
  if (dropped === 0) return json ? toJson(found) : formatConflicts(found);
  const warning = `Not listed: ${describeDroppedConflicts(dropped)}.`;
  if (!json) return `${formatConflicts(found)}\n${warning}`;
  // The JSON output is an array, which has no place for the count.
  writeStdio(STDERR, `# ${warning}\n`);
  return toJson(found);
}
