/** `marmot doctor`: reports what can lose data in a database or cluster, and applies the safe remedies. */
import { type ListedNode, listServers } from "../../cluster/node_directory.ts";
import { withServeDefaults } from "../../config/serve_defaults.ts";
import { EXIT, MarmotError } from "../../core/errors.ts";
import { formatCount, joinLines } from "../../core/format.ts";
import { examine } from "../../doctor/examine.ts";
import type { Findings } from "../../doctor/findings.ts";
import { formatFindings, formatNames } from "../../doctor/format.ts";
import { hasIdleLeaseTriggers, removeLeaseTriggers } from "../../doctor/lease_triggers.ts";
import { mergeFindings } from "../../doctor/site_findings.ts";
import { enableAutoincrementEverywhere } from "../../node/admin/id_report.ts";
import { findDatabase } from "../../state/data_directory.ts";
import { readProxyReport } from "../../state/proxy_report_file.ts";
import { toLabel } from "../../state/site_file.ts";
import { formatBackupLine, formatClusterLine, readStatus, type StatusReport } from "../../state/status.ts";
import { withBroker } from "./connect.ts";
import type { CommandContext } from "./context.ts";
import type { Report } from "./output.ts";
import { collectReports, combineReports } from "./whole_site.ts";

interface DoctorRequest {
  /** Apply the safe remedies before reporting. */
  readonly fix: boolean;
}

interface DatabaseReport extends Report {
  readonly examined: Findings & { readonly db: string };
  readonly status: StatusReport;
  readonly converted: readonly string[];
  readonly removesTriggers: boolean;
}

/**
 * Applies the remedies if requested, and then reports the remaining findings of the whole site.
 * @throws MarmotError if the database is missing, unreadable or locked
 */
export async function doctor(context: CommandContext, { fix }: DoctorRequest): Promise<Report> {
  const reports = await collectReports(context, (one) => examineDatabase(one, fix));
  const succeeded = reports.filter((report) => "examined" in report);
  const databases = succeeded.map(({ name, examined }) => ({ label: toLabel(name), ...examined }));
  const parts = reports.filter((report) => !("examined" in report)).map(({ text }) => `ERROR: ${text}`);
  if (databases.length > 0) {
    const isSite = reports.length > 1;
    const subject = isSite ? new Intl.ListFormat("en").format(databases.map(({ label }) => label)) : context.dbPath;
    const isLeased = context.effective.config.proxy !== undefined ||
      databases.some(({ db }) => readProxyReport(findDatabase(db, false)) !== undefined);
    if (fix) parts.push(describeConversion(succeeded.flatMap(({ converted }) => converted)));
    if (succeeded.some((one) => one.removesTriggers)) parts.push("Removed the write lease's triggers from this node.");
    const { status } = succeeded[0]!;
    if (status.running) parts.push(joinLines([...formatClusterLine(status), ...formatBackupLine(status)]));
    parts.push(formatFindings(isSite ? mergeFindings(databases) : databases[0]!, subject, isLeased));
  }
  return { ...combineReports(reports), text: parts.join("\n\n") };
}

async function examineDatabase(context: CommandContext, fix: boolean): Promise<DatabaseReport> {
  const { dbPath, effective } = context;
  // A site is checked before its first start, when it has not yet recorded the defaults of `marmot serve`.
  const { config } = effective.config.proxy === undefined ? effective : withServeDefaults(effective);
  const converted = fix ? await enableAutoincrementEverywhere(dbPath, config) : [];
  const removesTriggers = fix && hasIdleLeaseTriggers(await readStatus(dbPath));
  if (removesTriggers) await removeLeaseTriggers(dbPath, { clock: context.runtime.clock, signal: context.signal });
  const listNodes = () => listReachableNodes(context);
  const examined = { db: dbPath, ...await examine(dbPath, config, { ...context, listNodes }) };
  const exitCode = examined.errors === 0 ? EXIT.ok : EXIT.failure;
  const fixed = converted.length > 0 ? [{ kind: "colliding_ids", tables: converted }] : [];
  if (removesTriggers) fixed.push({ kind: "lease_triggers", tables: [] });
  const status = await readStatus(dbPath);
  return { text: "", json: { ...examined, fixed }, exitCode, examined, status, converted, removesTriggers };
}

/** The other checks matter most when the broker fails, so that must not end the command. */
async function listReachableNodes(context: CommandContext): Promise<readonly ListedNode[]> {
  const { runtime, signal } = context;
  try {
    return await withBroker(context, (broker) => listServers(broker, runtime, signal));
  } catch (error) {
    if (!(error instanceof MarmotError)) throw error;
    runtime.log.warn("cannot compare this node's tables with those of the others", { reason: error.message });
    return [];
  }
}

function describeConversion(tables: readonly string[]): string {
  const done = `Added AUTOINCREMENT to ${formatCount(tables.length, "table")}: ${formatNames(tables)}.`;
  return [
    tables.length === 0 ? "No table on this node needed AUTOINCREMENT." : done,
    "Marmot will also add it to new and rebuilt tables. Other nodes follow when they and this node are online.",
  ].join("\n");
}
