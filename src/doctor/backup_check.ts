/** Determines whether the cluster's backup is missing, failing or out of date. */
import { msSince } from "../core/problems.ts";
import type { BackupState } from "../state/backup_file.ts";
import type { StatusReport } from "../state/status.ts";
import type { Observations } from "./findings.ts";

/** A node with parked changes postpones its snapshot for three intervals, and a snapshot takes time to store. */
const STALE_INTERVALS = 3;
const STALE_GRACE_MS = 600_000;
/** After this long, a node without a store assumes that the backup was turned off on purpose. */
const ABANDONED_MS = 7 * 24 * 3_600_000;

/**
 * @param state the contents of backup.json
 * @param hasStore true if the command's own configuration has a store
 */
export function checkBackup(
  { running, problems = [] }: Pick<StatusReport, "running" | "problems">,
  state: BackupState | undefined,
  hasStore: boolean,
): Observations {
  const failures = problems.filter(({ code }) => code === "backup_failing");
  if (failures.length > 0) return { backup_failing: failures.map(({ reason }) => ({ detail: reason })) };
  // A running node learns about the other nodes' backups when it connects.
  if (state === undefined) return running || hasStore ? {} : { no_backup: [{}] };
  const { snapshot, behindSince, everyMs } = state;
  if (snapshot === undefined && !state.hasStore) return hasStore && !running ? {} : { no_backup: [{}] };
  // A stopped node does not learn about newer snapshots.
  const behindMs = behindSince === undefined || !running ? 0 : msSince(behindSince);
  if (behindMs <= STALE_INTERVALS * everyMs + STALE_GRACE_MS) return {};
  const detail = snapshot === undefined
    ? "no snapshot has been stored yet"
    : `the last snapshot was stored in ${snapshot.store} at ${snapshot.time}`;
  return behindMs > ABANDONED_MS && !state.hasStore ? { no_backup: [{ detail }] } : { backup_stale: [{ detail }] };
}
