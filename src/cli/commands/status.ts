/** `marmot status`: shows the node's state, with a summary of `marmot doctor` that other commands also print. */
import { readNodeOptions } from "../../app/saved_settings.ts";
import { sleepUnlessAborted } from "../../core/async.ts";
import { errorMessage, unlessFailing } from "../../core/errors.ts";
import { joinLines } from "../../core/format.ts";
import { addFindings, type DoctorSettings, type ExaminedStatus } from "../../doctor/examine.ts";
import { formatSummary } from "../../doctor/format.ts";
import { mergeFindings } from "../../doctor/site_findings.ts";
import { resolveDatabasePaths } from "../../state/database_paths.ts";
import { readHttpToken } from "../../state/http_token.ts";
import { readSite } from "../../state/site_file.ts";
import { combineLeases, formatStatus, readStatus } from "../../state/status.ts";
import type { CommandContext } from "./context.ts";
import type { Report } from "./output.ts";
import { formatVerdict } from "./status_verdict.ts";
import { collectReports, combineReports } from "./whole_site.ts";

/** The summary is an addition to another command's work, so it does not wait long for a lock. */
const SUMMARY_BUSY_TIMEOUT_MS = 500;
const WATCH_INTERVAL_MS = 2_000;

/**
 * Reports on the whole site. What its databases share appears once, with the first of them.
 * @throws MarmotError if the database is missing, unreadable or locked
 */
export async function status(context: CommandContext): Promise<Report> {
  const reports = await collectReports(context, async ({ dbPath, effective }) => {
    const examined = addFindings(await readStatus(dbPath), effective.config);
    return { text: "", json: examined, examined };
  });
  const all = reports.filter((report) => "examined" in report).map(({ name, examined }) => ({ name, ...examined }));
  const combined = combineReports(reports.map((report) => {
    if (!("examined" in report)) return report;
    const text = report.name === all[0]!.name
      ? formatFirst(all, context.dbPath)
      : formatStatus(report.examined, all[0]!);
    return { ...report, text };
  }));
  const unreadable = reports.find((report) => !("examined" in report));
  const verdict = unreadable ? `Not healthy: ${unreadable.text}` : formatVerdict(all);
  return { ...combined, text: `${joinLines([verdict])}\n\n${combined.text}` };
}

function formatFirst(all: readonly (ExaminedStatus & { readonly name: string })[], dbPath: string): string {
  const found = all.map(({ name, db, doctor }) => ({ label: name, db, findings: doctor?.findings ?? [] }));
  const failed = all.filter(({ doctor }) => doctor === undefined);
  const summaries = [{ doctor: mergeFindings(found) }, ...failed].flatMap((one) => formatSummary(one, dbPath) ?? []);
  const text = formatStatus({ ...all[0]!, lease: combineLeases(all) });
  const dashboard = all[0]!.running ? findDashboardAddress(dbPath) : undefined;
  return [text, ...dashboard ? [`dashboard  ${dashboard}`] : [], ...summaries.map((summary) => `doctor     ${summary}`)]
    .join("\n");
}

/** A token from --http-token-file is left out, because it may be valid on other machines. */
function findDashboardAddress(dbPath: string): string | undefined {
  // Damaged settings must not hide the status.
  const { http, httpTokenFile } = unlessFailing(() => readNodeOptions(dbPath)) ?? {};
  if (typeof http?.value !== "string") return undefined;
  const token = httpTokenFile ? undefined : readHttpToken(resolveDatabasePaths(readSite(dbPath).main).folder);
  return `http://${http.value}/${token === undefined ? "" : `?token=${token}`}`;
}

/** Reports the status periodically until the command is stopped. */
export async function* watchStatus(context: CommandContext): AsyncGenerator<Report> {
  const { runtime: { clock }, signal } = context;
  do yield await status(context); while (await sleepUnlessAborted(clock, WATCH_INTERVAL_MS, signal));
}

/** Summarizes the findings in one line, which is undefined if there are none. A failure is reported in that line. */
export async function summarizeFindings(
  dbPath: string,
  settings: DoctorSettings,
): Promise<{ readonly summary: string | undefined; readonly hasErrors: boolean }> {
  try {
    const busyTimeoutMs = SUMMARY_BUSY_TIMEOUT_MS;
    const report = addFindings(await readStatus(dbPath, busyTimeoutMs), settings, { busyTimeoutMs });
    return { summary: formatSummary(report, dbPath), hasErrors: report.doctor?.errors !== 0 };
  } catch (error) {
    return { summary: `the checks failed: ${errorMessage(error)}`, hasErrors: false };
  }
}
