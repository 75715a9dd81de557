/** Lets the proxy and commands wait for as long as a migration advances. They learn that from the status files. */
import { MarmotError } from "../core/errors.ts";
import { findDatabase } from "./data_directory.ts";
import { describeSilence } from "./health_check.ts";
import { readSite, selectStarted } from "./site_file.ts";
import { type MigrationStatus, type NodeStatus, readStatusAgeMs, readStatusFile } from "./status.ts";

/** Returns the migration of one of the site's databases, unless it is blocked or its node hangs. */
export function findAdvancingMigration(dbPath: string): MigrationStatus | undefined {
  return readLiveStatuses(dbPath).find(isAdvancing)?.migration;
}

function isAdvancing({ migration }: NodeStatus): boolean {
  return migration !== undefined && migration.phase !== "blocked";
}

function readLiveStatuses(dbPath: string): NodeStatus[] {
  try {
    const site = readSite(dbPath);
    return [site.main, ...selectStarted(site).map(({ dbPath }) => dbPath)].flatMap((path) => {
      const place = findDatabase(path, false);
      const status = readStatusFile(place);
      const isLive = status !== undefined && !status.ended && describeSilence(readStatusAgeMs(place)) === undefined;
      return isLive ? [status] : [];
    });
  } catch (error) {
    // Timers call this. The node reports a missing database or site file itself.
    if (error instanceof MarmotError) return [];
    throw error;
  }
}

/** Calls `onTimeout` after a period of `ms` that neither began nor ended during a migration. The caller clears the timer. */
export function setTimeoutAfterMigration(
  dbPath: string,
  ms: number,
  onTimeout: () => void,
): ReturnType<typeof setInterval> {
  let wasMigrating = false;
  return setInterval(() => {
    // A migration becomes known only when its first transaction commits.
    const isMigrating = readLiveStatuses(dbPath).some((status) => isAdvancing(status) || status.lockedByCommand);
    if (!isMigrating && !wasMigrating) onTimeout();
    wasMigrating = isMigrating;
  }, ms);
}
