/** `marmot conflicts`: what its options mean, and what it prints. */
import { formatConflicts, listConflicts, restoreConflicts } from "../../node/admin/conflicts.ts";
import { timeOf } from "../args/timestamps.ts";
import type { ConflictsRequest } from "../args/requests.ts";

/** @returns what to print. @throws MarmotError */
export async function conflicts(
  dbPath: string,
  { json, table, since, restore }: ConflictsRequest,
  toJson: (value: unknown) => string,
): Promise<string> {
  if (restore.length > 0) return (await restoreConflicts(dbPath, restore)).join("\n");
  const found = await listConflicts(dbPath, {
    table,
    since: since === undefined ? undefined : timeOf("--since", since),
  });
  return json ? toJson(found) : formatConflicts(found);
}
