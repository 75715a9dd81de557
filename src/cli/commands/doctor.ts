/** `marmot doctor`: reports what can lose data in a database or cluster, and applies the safe remedies. */
import { EXIT } from "../../core/errors.ts";
import { formatCount } from "../../core/format.ts";
import { examine } from "../../doctor/examine.ts";
import { formatFindings, formatNames } from "../../doctor/format.ts";
import { enableAutoincrementEverywhere } from "../../node/admin/id_report.ts";
import type { CommandContext } from "./context.ts";
import type { Report } from "./output.ts";

interface DoctorRequest {
  /** Apply the safe remedies before reporting. */
  readonly fix: boolean;
}

/**
 * Applies the remedies if requested, and then reports the remaining findings.
 * @throws MarmotError if the database is missing, unreadable or locked
 */
export async function doctor(
  context: CommandContext,
  { fix }: DoctorRequest,
): Promise<Report> {
  const { dbPath, effective: { config } } = context;
  const converted = fix ? await enableAutoincrementEverywhere(dbPath, config) : undefined;
  const report = await examine(dbPath, config, context);
  const exitCode = report.errors === 0 ? EXIT.ok : EXIT.failure;
  const fixed = converted?.length ? [{ kind: "colliding_ids", tables: converted }] : [];
  const parts = [...converted === undefined ? [] : [describeConversion(converted)], formatFindings(report, dbPath)];
  return { text: parts.join("\n\n"), json: { db: dbPath, ...report, fixed }, exitCode };
}

function describeConversion(tables: readonly string[]): string {
  const done = `Added AUTOINCREMENT to ${formatCount(tables.length, "table")}: ${formatNames(tables)}.`;
  return [
    tables.length === 0 ? "No table on this node needed AUTOINCREMENT." : done,
    "Marmot will also add it to new and rebuilt tables. Other nodes follow when they and this node are online.",
  ].join("\n");
}
