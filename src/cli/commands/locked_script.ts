/** Publishes the migration of a script under `marmot lock` before that script's next Marmot command runs. */
import { existsSync } from "node:fs";
import type { Clock } from "../../core/runtime_interface.ts";
import { COMMAND_BUSY_TIMEOUT_MS, openDatabase, transaction } from "../../sqlite/driver/connection.ts";
import { isSchemaInstalled } from "../../sqlite/install/installed_state.ts";
import {
  mayCopyMigrations,
  readPendingMigration,
  updatePendingMigration,
} from "../../sqlite/metadata/pending_migration.ts";
import { findDatabase } from "../../state/data_directory.ts";
import { findAdvancingMigration } from "../../state/migration_status.ts";
import { pollDatabase } from "../../state/position.ts";
import { readSite, selectStarted } from "../../state/site_file.ts";
import { findEnclosingLock } from "./enclosing_lock.ts";

const STALL_TIMEOUT_MS = 60_000;

/** The node holds a migration back until its script ends, so a snapshot or a wait in that script would never end. */
export async function publishScriptMigration(dbPath: string, clock: Clock): Promise<void> {
  const site = readSite(dbPath);
  if (!existsSync(site.main) || findEnclosingLock(findDatabase(site.main, false)).holder === undefined) return;
  const options = { clock, timeoutMs: STALL_TIMEOUT_MS, extendsOnProgress: true, signal: new AbortController().signal };
  for (const path of [site.main, ...selectStarted(site).map(({ dbPath }) => dbPath)]) {
    await pollDatabase(path, options, (db) => {
      if (!mayCopyMigrations(db)) return {};
      const [isInstalled, pending] = [isSchemaInstalled(db), readPendingMigration(db)];
      if (isInstalled && pending === undefined) return {};
      if (!pending?.isFinished) markFinished(path);
      if (!isInstalled) return "the node has not loaded the new schema yet";
      return findAdvancingMigration(path) ? `a migration was advancing at ${clock.now()}` : "a migration is blocked";
    });
  }
}

function markFinished(dbPath: string): void {
  using db = openDatabase(dbPath, { busyTimeoutMs: COMMAND_BUSY_TIMEOUT_MS });
  transaction(db, "IMMEDIATE", () => {
    const hasMigration = readPendingMigration(db) !== undefined || !isSchemaInstalled(db);
    if (hasMigration) updatePendingMigration(db, () => ({ isFinished: true }));
  });
}
