/** Implements `marmot status --check`, whose exit code says whether the node replicates and serves its site. */
import { isBrokerOutage, msSince, type Problem } from "../core/problems.ts";
import type { Clock } from "../core/runtime_interface.ts";
import { formatCommand } from "../core/format.ts";
import { completeMessage } from "./remedies.ts";
import type { BlobWatch } from "../sqlite/changelog/blob_watches.ts";
import { describeStreamedBlobs, findStreamedBlobs } from "../sqlite/install/streamed_contents.ts";
import { describeStartup, withDatabase } from "./data_directory.ts";
import { formatFault } from "./faults.ts";
import { describeBacklog } from "./file_backlog.ts";
import { listStops, readStatus, type StatusReport } from "./status.ts";

/** Shorter faults are not reported, so that restarting Marmot, its broker or the machine does not raise an alert. */
const GRACE_MS = 5_000;
const POLL_INTERVAL_MS = 250;
/** How long a node may take to notice a change, such as the end of a problem. */
export const STATUS_LAG_MS = 1_000;
/** A node that does not answer, and whose status file is older than this, is unresponsive. */
export const MAX_STATUS_AGE_MS = 60_000;
/** The errors that pass the check, because the node replicates and serves its site despite them. */
const PASSING_ERRORS = [
  "backup_failing",
  "backup_stale",
  "missing_uploads",
  "open_database",
  "broker_down",
  "verification_unanswered",
];

export interface Health {
  readonly report: StatusReport;
  /** A one-line description of the main fault, or undefined if the node is healthy. */
  readonly failure: string | undefined;
}

/**
 * Polls the status until it shows no fault or the grace period ends. If a fault is already older than the grace period,
 * it polls for only `STATUS_LAG_MS`.
 * @throws MarmotError if the database is missing, unreadable or locked.
 */
export async function checkHealth(dbPath: string, { now, sleep }: Clock, signal: AbortSignal): Promise<Health> {
  let streamed: readonly BlobWatch[] | undefined;
  for (const start = now();; await sleep(POLL_INTERVAL_MS, signal)) {
    const report = await readStatus(dbPath);
    const failure = findFailure(report);
    if (failure === undefined) {
      streamed = withDatabase(dbPath, { readOnly: true }, (db) => findStreamedBlobs(db, streamed));
    }
    const { reason = describeStreamedBlobs(streamed), ageMs = 0 } = failure ?? {};
    const limit = ageMs >= GRACE_MS ? STATUS_LAG_MS : GRACE_MS;
    if (reason === undefined || now() - start >= limit) return { report, failure: reason };
  }
}

/** Describes a node as unresponsive, or returns undefined if its status is recent enough. */
export function describeSilence(silentMs: number): string | undefined {
  if (silentMs <= MAX_STATUS_AGE_MS) return undefined;
  return `Marmot is unresponsive: it has not updated its status for ${Math.round(silentMs / 1000)} s`;
}

export function formatProblem(problem: Problem): string {
  return formatFault({ ...problem, cause: problem.reason });
}

/** Returns the main reason why the check fails on this report, if it does. */
export function findFailure(report: StatusReport): { readonly reason: string; readonly ageMs?: number } | undefined {
  const { faults = [], problems = [], silentMs = 0 } = report;
  // A full disk explains why the node has stopped or is silent.
  if (report.diskFull === undefined) {
    if (!report.running) return { reason: `Marmot is not running on ${report.db}` };
    if (report.starting !== undefined) return { reason: describeStartup(report.starting) };
    const silence = describeSilence(silentMs);
    if (silence !== undefined) return { reason: silence, ageMs: silentMs };
  }
  const errors = faults.filter(({ code, severity }) => severity === "error" && !PASSING_ERRORS.includes(code));
  // A node without its broker does not replicate, even where that is normal.
  const outages = problems.filter(isBrokerOutage).map((problem) => ({
    ...problem,
    cause: completeMessage(problem.reason, { dbPath: report.db }),
  }));
  const [first, ...others] = [...errors, ...outages].sort((a, b) => (a.since ?? "").localeCompare(b.since ?? ""));
  const more = others.length === 0 ? "" : ` (and ${others.length} more; see ${formatCommand("status", report.db)})`;
  if (first !== undefined) return { reason: formatFault(first) + more, ageMs: first.since ? msSince(first.since) : 0 };
  if (!report.connected) return { reason: "broker: no connection" };
  // The oldest versions report no problems, only stops.
  const reason = report.files?.behind ? `uploads: ${describeBacklog(report.files)}` : listStops(report)[0];
  return reason === undefined ? undefined : { reason };
}
