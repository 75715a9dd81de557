/**
 * Implements `marmot status --probe`, the conditions on which an orchestrator acts. Unlike the health check, they do not
 * depend on the broker or on a migration, because the orchestrator may be waiting for this node before it starts the
 * other brokers or the application that migrates. They do not query the database, which that application may lock.
 */
import { existsSync } from "node:fs";
import { isBrokerOutage, listOutageProblems, type Problem } from "../core/problems.ts";
import { readBrokerWait } from "./broker_wait.ts";
import {
  describeStartup,
  describeWaitForDatabase,
  findDatabase,
  isRunning,
  readStartupStep,
} from "./data_directory.ts";
import { describeBacklog, readBacklogReport } from "./file_backlog.ts";
import { findFullDisk } from "./full_disk.ts";
import { describeSilence, formatProblem, MAX_STATUS_AGE_MS } from "./health_check.ts";
import { type NodeStatus, readStatusAgeMs, readStatusFile, requestStatus } from "./status.ts";

export type Probe = "startup" | "readiness" | "liveness";

/**
 * Returns the reason why a probe fails, or undefined if it passes.
 * - startup: changes are captured, and the first connection attempt has ended. The application may start.
 * - readiness: in addition, the node responds and nothing other than the broker or a parked table blocks it. A
 *   new node also waits once for the brokers to be complete.
 * - liveness: the node responds, or a restart would not help.
 * @throws MarmotError if the database is missing and no node is getting it, or the data directory is not accessible
 */
export function runProbe(probe: Probe, dbPath: string): string | undefined {
  const wait = describeWaitForDatabase(dbPath);
  if (wait !== undefined) return probe === "liveness" ? undefined : wait;
  const place = findDatabase(dbPath, false);
  if (!isRunning(place)) return `Marmot is not running on ${place.dbPath}`;
  const last = readStatusFile(place);
  const status = last?.ended ? undefined : last;
  const diskFull = findFullDisk(place);
  // A node cannot update its status on a full disk.
  const silence = status === undefined || diskFull !== undefined ? undefined : describeSilence(readStatusAgeMs(place));
  if (probe === "liveness") return silence;
  if (status === undefined) return diskFull ?? describeStartup(readStartupStep(place) ?? "not capturing changes yet");
  if (!status.connected && !status.problems?.length) return "Marmot is connecting to its broker";
  if (probe === "startup") return undefined;
  const files = readBacklogReport(place.dbPath)?.files;
  if (files !== undefined && files.awaited !== null) return `uploads: ${describeBacklog(files)}`;
  const problem = findLocalProblem(status);
  return diskFull ?? silence ?? (problem && formatProblem(problem)) ?? readBrokerWait(place.folder);
}

/** Like `runProbe`, but asks the node unless a recent status passes. Probes are frequent, and each answer is a write. */
export async function confirmProbe(probe: Probe, dbPath: string): Promise<string | undefined> {
  if (!existsSync(dbPath)) return runProbe(probe, dbPath);
  const place = findDatabase(dbPath, false);
  const isOld = readStatusFile(place) !== undefined && readStatusAgeMs(place) > MAX_STATUS_AGE_MS / 2;
  if (isOld || runProbe(probe, dbPath) !== undefined) await requestStatus(place);
  return runProbe(probe, dbPath);
}

function findLocalProblem({ problems = [] }: NodeStatus): Problem | undefined {
  const blocking = problems.filter(({ stands }) => stands);
  const isBrokerLost = blocking.some((problem) => problem.subject === "broker" && isBrokerOutage(problem));
  // A node without a broker stays connected to one that has lost its quorum, so only its shards report the outage.
  const outage = listOutageProblems(blocking);
  return blocking.filter((problem) => !outage.includes(problem))
    .find(({ subject }) => subject === "node" || (subject === "shard" && !isBrokerLost));
}
