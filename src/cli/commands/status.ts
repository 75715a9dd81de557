/** `marmot status`: shows the node's state, with a summary of `marmot doctor` that other commands also print. */
import { errorMessage } from "../../core/errors.ts";
import { addFindings, type DoctorSettings } from "../../doctor/examine.ts";
import { formatSummary } from "../../doctor/format.ts";
import { formatStatus, readStatus } from "../../state/status.ts";

/** The summary is an addition to another command's work, so it does not wait long for a lock. */
const SUMMARY_BUSY_TIMEOUT_MS = 500;

/**
 * Returns the text to print.
 * @throws MarmotError if the database is missing, unreadable or locked
 */
export async function status(
  dbPath: string,
  settings: DoctorSettings,
  toJson: ((value: unknown) => string) | undefined,
): Promise<string> {
  const report = addFindings(await readStatus(dbPath), settings);
  if (toJson !== undefined) return toJson(report);
  const summary = formatSummary(report, dbPath);
  return [formatStatus(report), ...summary === undefined ? [] : [`doctor     ${summary}`]].join("\n");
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
