/** `marmot status --check`: whether the node replicates, for monitoring that runs a command and looks at its exit code. */
import { msSince, type Problem } from "../core/problems.ts";
import type { Clock } from "../core/runtime_interface.ts";
import { readStatus, type StatusReport } from "./status.ts";

/** What has lasted for less is not told: a restart of Marmot, of its broker or of the machine wakes nobody up, ms */
const GRACE_MS = 5_000;
const LOOK_MS = 250;
/** A problem that has just ended may be in the status for a little longer, ms */
const LATE_MS = 1_000;
/** A running Marmot writes its status several times within so long, ms */
const SILENT_MS = 60_000;

export interface Health {
  readonly report: StatusReport;
  /** one line; undefined while all is well */
  readonly wrong: string | undefined;
}

interface Fault {
  readonly reason: string;
  /** for how long it has lasted, as far as that is known, ms */
  readonly age: number;
}

/**
 * Looks again for as long as the grace, or for a moment if a fault is older than that, and ends when there is none.
 * @throws MarmotError when the database is not there, can't be read, or is locked
 */
export async function checkHealth(dbPath: string, { now, sleep }: Clock, signal: AbortSignal): Promise<Health> {
  for (const start = now();; await sleep(LOOK_MS, signal)) {
    const report = await readStatus(dbPath);
    const [first, ...others] = faultsOf(report).toSorted((a, b) => b.age - a.age);
    if (first === undefined) return { report, wrong: undefined };
    const more = others.length === 0 ? "" : ` (and ${others.length} more: see marmot status)`;
    const limit = first.age >= GRACE_MS ? LATE_MS : GRACE_MS;
    if (now() - start >= limit) return { report, wrong: `${first.reason}${more}` };
  }
}

function faultsOf(report: StatusReport): Fault[] {
  // Reported alone: the status file is stale, and other faults are likely to be consequences.
  if (report.diskFull !== undefined) return [{ reason: `node: ${report.diskFull}`, age: 0 }];
  if (!report.running) return [{ reason: `Marmot does not run on ${report.db}`, age: 0 }];
  const { problems = [], silentMs = 0 } = report;
  if (silentMs > SILENT_MS) {
    return [{ reason: `Marmot has said nothing for ${Math.round(silentMs / 1000)} s: it hangs`, age: silentMs }];
  }
  const lasting = problems.filter(({ stands }) => stands);
  const nameOf = ({ subject, name }: Problem) => name === null ? subject : `${subject} ${name}`;
  const faults = lasting.map((problem): Fault => ({
    reason: `${nameOf(problem)}: ${problem.reason}`,
    age: msSince(problem.since),
  }));
  // what the running Marmot has not told yet, or an older one tells in no other way
  const told = new Set(lasting.map((problem) => nameOf(problem).toLowerCase()));
  const named = [
    ...report.stops.map((reason) => ({ name: "node", reason })),
    ...report.shards.map(({ stream, stopped }) => ({ name: `shard ${stream}`, reason: stopped })),
    ...report.parked.map(({ table, reason }) => ({ name: `table ${table}`, reason })),
  ];
  for (const { name, reason } of named) {
    if (reason !== null && !told.has(name.toLowerCase())) faults.push({ reason: `${name}: ${reason}`, age: 0 });
  }
  if (faults.length === 0 && !report.connected) faults.push({ reason: "broker: there is no connection to it", age: 0 });
  return faults;
}
