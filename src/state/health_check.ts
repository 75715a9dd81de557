/** Implements `marmot status --check`, whose exit code says whether the node replicates and serves its site. */
import { msSince, type Problem } from "../core/problems.ts";
import { findSiteFailure } from "../core/proxy_report.ts";
import type { Clock } from "../core/runtime_interface.ts";
import { describeBacklog } from "./file_backlog.ts";
import { listIncomplete, readStatus, type StatusReport } from "./status.ts";
import { describeStartup } from "./startup.ts";

/** Shorter faults are not reported, so that restarting Marmot, its broker or the machine does not raise an alert. */
const GRACE_MS = 5_000;
export const POLL_INTERVAL_MS = 250;
/** How long a resolved problem may remain in the status file. */
export const STATUS_LAG_MS = 1_000;
/** A node whose status file is older than this is unresponsive. It normally writes the file several times as often. */
const MAX_STATUS_AGE_MS = 60_000;

export interface Health {
  readonly report: StatusReport;
  /** A one-line description of the main fault, or undefined if the node is healthy. */
  readonly failure: string | undefined;
}

interface Fault {
  readonly reason: string;
  /** How long the fault has lasted, or 0 if unknown. */
  readonly ageMs: number;
}

/**
 * Polls the status until it shows no fault or the grace period ends. If a fault is already older than the grace period,
 * it polls for only `STATUS_LAG_MS`.
 * @throws MarmotError if the database is missing, unreadable or locked.
 */
export async function checkHealth(dbPath: string, { now, sleep }: Clock, signal: AbortSignal): Promise<Health> {
  for (const start = now();; await sleep(POLL_INTERVAL_MS, signal)) {
    const report = await readStatus(dbPath);
    const faults = findFaults(report).toSorted((a, b) => b.ageMs - a.ageMs);
    const site = findSiteFailure(report);
    if (site !== undefined) faults.unshift({ reason: `site: ${site}`, ageMs: 0 });
    const [first, ...others] = faults;
    if (first === undefined) return { report, failure: undefined };
    const more = others.length === 0 ? "" : ` (and ${others.length} more; see marmot status)`;
    const limit = first.ageMs >= GRACE_MS ? STATUS_LAG_MS : GRACE_MS;
    if (now() - start >= limit) return { report, failure: `${first.reason}${more}` };
  }
}

/** Describes a node as unresponsive, or returns undefined if its status is recent enough. */
export function describeSilence(silentMs: number): string | undefined {
  if (silentMs <= MAX_STATUS_AGE_MS) return undefined;
  return `Marmot is unresponsive: it has not updated its status for ${Math.round(silentMs / 1000)} s`;
}

export function formatProblem(problem: Problem): string {
  return `${formatSubject(problem)}: ${problem.reason}`;
}

function formatSubject({ subject, name }: Problem): string {
  return name === null ? subject : `${subject} ${name}`;
}

function findFaults(report: StatusReport): Fault[] {
  // Reported alone: the status file is stale, and other faults are likely to be consequences.
  if (report.diskFull !== undefined) return [{ reason: `node: ${report.diskFull}`, ageMs: 0 }];
  if (!report.running) return [{ reason: `Marmot is not running on ${report.db}`, ageMs: 0 }];
  if (report.starting !== undefined) return [{ reason: describeStartup(report.starting), ageMs: 0 }];
  const { problems = [], silentMs = 0 } = report;
  const silence = describeSilence(silentMs);
  if (silence !== undefined) return [{ reason: silence, ageMs: silentMs }];
  const blocking = problems.filter(({ stands, code }) => stands || code === "changes_set_aside");
  const faults = blocking.map((problem): Fault => ({
    reason: formatProblem(problem),
    ageMs: msSince(problem.since),
  }));
  // Add faults that the node has not yet listed as problems. Older versions report faults only in these fields.
  const reported = new Set(blocking.map((problem) => formatSubject(problem).toLowerCase()));
  const candidates = [
    ...report.stops.map((reason) => ({ name: "node", reason })),
    ...report.shards.map(({ stream, stopped }) => ({ name: `shard ${stream}`, reason: stopped })),
    ...listIncomplete(report).map(({ table, reason }) => ({ name: `table ${table}`, reason })),
  ];
  for (const { name, reason } of candidates) {
    if (reason !== null && !reported.has(name.toLowerCase())) faults.push({ reason: `${name}: ${reason}`, ageMs: 0 });
  }
  if (faults.length === 0 && !report.connected) faults.push({ reason: "broker: no connection", ageMs: 0 });
  if (report.files?.behind) faults.push({ reason: `uploads: ${describeBacklog(report.files)}`, ageMs: 0 });
  return faults;
}
