/** `marmot status`: shows the node's state, with a summary of `marmot doctor` that other commands also print. */
import { sleepUnlessAborted } from "../../core/async.ts";
import { errorMessage } from "../../core/errors.ts";
import { addFindings, type DoctorSettings } from "../../doctor/examine.ts";
import { formatSummary } from "../../doctor/format.ts";
import { formatStatus, readStatus } from "../../state/status.ts";
import type { CommandContext } from "./context.ts";
import type { Report } from "./output.ts";
import { forWholeSite } from "./whole_site.ts";

/** The summary is an addition to another command's work, so it does not wait long for a lock. */
const SUMMARY_BUSY_TIMEOUT_MS = 500;
const WATCH_INTERVAL_MS = 2_000;

/** @throws MarmotError if the database is missing, unreadable or locked */
export async function status({ dbPath, effective }: CommandContext): Promise<Report> {
  const report = addFindings(await readStatus(dbPath), effective.config);
  const summary = formatSummary(report, dbPath);
  const lines = [formatStatus(report), ...summary === undefined ? [] : [`doctor     ${summary}`]];
  return { text: lines.join("\n"), json: report };
}

/** Reports the status periodically until the command is stopped. */
export async function* watchStatus(context: CommandContext): AsyncGenerator<Report> {
  const { runtime: { clock }, signal } = context;
  do yield await forWholeSite(context, status); while (await sleepUnlessAborted(clock, WATCH_INTERVAL_MS, signal));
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
