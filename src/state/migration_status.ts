/** Lets the proxy and commands wait for as long as a migration advances. They learn that from the status files. */
import { MarmotError } from "../core/errors.ts";
import { findDatabase } from "./data_directory.ts";
import { describeSilence } from "./health_check.ts";
import { readSite, selectStarted, type SiteLayout } from "./site_file.ts";
import { type MigrationStatus, readStatusAgeMs, readStatusFile } from "./status.ts";

/** Returns the migration of one of the site's databases, unless it is blocked or its node hangs. */
export function findAdvancingMigration(dbPath: string): MigrationStatus | undefined {
  try {
    return readAdvancing(readSite(dbPath));
  } catch (error) {
    // Timers call this. The node reports a missing database or site file itself.
    if (error instanceof MarmotError) return undefined;
    throw error;
  }
}

function readAdvancing(site: SiteLayout): MigrationStatus | undefined {
  return [site.main, ...selectStarted(site).map(({ dbPath }) => dbPath)].map((path) => {
    const place = findDatabase(path, false);
    const { migration, ended } = readStatusFile(place) ?? {};
    if (migration === undefined || migration.phase === "blocked" || ended) return undefined;
    return describeSilence(readStatusAgeMs(place)) === undefined ? migration : undefined;
  }).find(Boolean);
}

/** Calls `onTimeout` after a period of `ms` that neither began nor ended during a migration. The caller clears the timer. */
export function setTimeoutAfterMigration(
  dbPath: string,
  ms: number,
  onTimeout: () => void,
): ReturnType<typeof setInterval> {
  let wasMigrating = false;
  return setInterval(() => {
    const isMigrating = findAdvancingMigration(dbPath) !== undefined;
    if (!isMigrating && !wasMigrating) onTimeout();
    wasMigrating = isMigrating;
  }, ms);
}
