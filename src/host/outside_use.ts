/** Detects an application that a maintenance cannot stop, because Marmot has neither started it nor proxies it. */
import { pollUntil } from "../core/retry.ts";
import type { Runtime } from "../core/runtime_interface.ts";
import { listLoggedTables } from "../sqlite/changelog/change_log.ts";
import { ChangeLogMigrator } from "../sqlite/changelog/log_migration.ts";
import { findDatabase, withDatabase } from "../state/data_directory.ts";
import { readProxyReport } from "../state/proxy_report_file.ts";

const OBSERVATION_MS = 3_000;
const POLL_INTERVAL_MS = 50;

/**
 * Returns true if another process keeps the database open or writes to it. A short connection may be a health check.
 * Call it once Marmot has stopped what it can.
 */
export async function isUsedOutside(dbPath: string, runtime: Runtime, signal: AbortSignal): Promise<boolean> {
  if (readProxyReport(findDatabase(dbPath, false)) !== undefined) return false;
  const { clock } = runtime;
  const detector = runtime.openTransactions?.(dbPath);
  const before = describeLogEnds(dbPath);
  const [wasClosed] = await Promise.all([
    pollUntil(() => !detector?.hasConnections?.(), POLL_INTERVAL_MS, clock, signal, OBSERVATION_MS),
    clock.sleep(OBSERVATION_MS, signal),
  ]);
  return !wasClosed || describeLogEnds(dbPath) !== before;
}

function describeLogEnds(dbPath: string): string {
  return withDatabase(dbPath, { readOnly: true }, (db) => {
    const logs = new ChangeLogMigrator(db);
    return listLoggedTables(db).map((table) => logs.highest(table)).join();
  });
}
