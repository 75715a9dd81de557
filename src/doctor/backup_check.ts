/** Determines whether the cluster's backup is missing, failing or out of date. */
import { msSince } from "../core/problems.ts";
import { BACKUP_STOP_REASONS, type BackupState } from "../state/backup_file.ts";
import type { StatusReport } from "../state/status.ts";
import type { Observations } from "./findings.ts";

/** A node with parked changes postpones its snapshot for three intervals, and a snapshot takes time to store. */
const STALE_INTERVALS = 3;
const STALE_GRACE_MS = 600_000;
/** A broker failover ends well within the first time, and a machine's reboot within the second. */
const OUTAGE_GRACE_MS = 60_000;
const STOPPED_GRACE_MS = 900_000;
/** After this long, a node without a store assumes that the backup was turned off on purpose. */
const ABANDONED_MS = 7 * 24 * 3_600_000;

/**
 * @param state the contents of backup.json
 * @param hasStore true if the command's own configuration has a store
 */
export function checkBackup(
  { running, problems = [], backupStop }: Pick<StatusReport, "running" | "problems" | "backupStop">,
  state: BackupState | undefined,
  hasStore: boolean,
): Observations {
  const failures = problems.filter(({ code }) => code === "backup_failing");
  if (failures.length > 0) return { backup_failing: failures.map(({ reason }) => ({ detail: reason })) };
  // A running node learns about the other nodes' backups when it connects.
  if (state === undefined) return running || hasStore ? {} : { no_backup: [{}] };
  const { snapshot, behindSince, everyMs } = state;
  if (snapshot === undefined && !state.hasStore) return hasStore && !running ? {} : { no_backup: [{}] };
  if (backupStop !== undefined) {
    const [{ cause }, stoppedMs] = [backupStop, msSince(backupStop.since)];
    const items = [{ detail: BACKUP_STOP_REASONS[cause] }];
    // A node without a store may be the only one that has lost the broker.
    if (cause === "broker") {
      if (state.hasStore && stoppedMs > OUTAGE_GRACE_MS) return { backup_failing: items };
    } else if (stoppedMs > ABANDONED_MS && !state.hasStore) return { no_backup: items };
    else if (cause === "no_store" || stoppedMs > STOPPED_GRACE_MS) return { backup_stale: items };
  }
  // A stopped node does not learn about newer snapshots.
  const behindMs = behindSince === undefined || !running ? 0 : msSince(behindSince);
  if (behindMs <= STALE_INTERVALS * everyMs + STALE_GRACE_MS) return {};
  const detail = snapshot === undefined
    ? "no snapshot has been stored yet"
    : `the last snapshot was stored in ${snapshot.store} at ${snapshot.time}`;
  return behindMs > ABANDONED_MS && !state.hasStore ? { no_backup: [{ detail }] } : { backup_stale: [{ detail }] };
}
