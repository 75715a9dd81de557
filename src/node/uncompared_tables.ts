/** Lists the tables that a verification did not compare completely. */
import type { Engine } from "../replication/engine.ts";
import type { VerificationResult } from "../replication/repair/verification.ts";
import { fold } from "../sqlite/driver/quote.ts";
import type { UncomparedTable } from "../state/verify_report.ts";

/**
 * Returns each table that was skipped or only partly compared, with the reason.
 * @param only the requested table, if the verification was limited to one
 */
export function listUncomparedTables(
  { installed, parkedTables }: Engine,
  result: VerificationResult,
  only?: string,
): UncomparedTable[] {
  const tables = new Map<string, UncomparedTable>();
  const add = (table: string, reason: string) => {
    if (only === undefined || fold(only) === fold(table)) tables.set(fold(table), { table, reason });
  };
  for (const { table, reason } of parkedTables) {
    if (!installed.captured.has(fold(table))) add(table, reason);
  }
  for (const { name, reason } of installed.excluded) add(name, reason);
  for (const name of result.abandoned) {
    const skipped = result.skipped.values().find(({ table }) => fold(table) === name);
    add(installed.captured.get(name)?.name ?? name, skipped?.reason ?? "no other node responded");
  }
  for (const table of result.unfinished) add(table, "too many rows differ; the remaining rows were not compared");
  return [...tables.keys()].sort().map((name) => tables.get(name)!);
}
