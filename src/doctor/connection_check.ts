/** Detects an application that opens the database for every request although parsing its schema is expensive. */
import { existsSync } from "node:fs";
import { sleepUnlessAborted } from "../core/async.ts";
import type { Clock, Runtime } from "../core/runtime_interface.ts";
import { runTask } from "../core/task_runner.ts";
import { hasInternalTables } from "../sqlite/catalog/internal_tables.ts";
import { findDatabase, withDatabase } from "../state/data_directory.ts";
import { readProxyReport } from "../state/proxy_report_file.ts";
import { buildFindings, type Observations } from "./findings.ts";

/** About a tenth of a typical page. */
const SIGNIFICANT_MS = 2;
const MEASUREMENTS = 5;
const SAMPLE_INTERVAL_MS = 100;
const SAMPLES = 20;
/** Marmot's reports, health checks and commands also open the database, but in fewer samples than this. */
const MIN_SAMPLES_WITH_OPENS = 6;
const TRAFFIC_INTERVAL_MS = 10_000;
/** With fewer requests in that interval, the samples would show nothing. */
const MIN_REQUESTS = 30;

type CheckRuntime = Pick<Runtime, "clock" | "openings">;

/** Watches the database for up to two seconds if a connection is expensive. Finds nothing on systems without inotify. */
export async function checkConnections(
  dbPath: string,
  runtime: CheckRuntime,
  signal: AbortSignal,
): Promise<Observations> {
  const measure = () => timeConnection(dbPath, runtime.clock);
  // Each measurement parses the schema, so only a likely finding is worth the others.
  const firstMs = measure();
  if (firstMs < SIGNIFICANT_MS || !await isOpenedRepeatedly(dbPath, runtime, signal)) return {};
  const costMs = Math.min(firstMs, ...Array.from({ length: MEASUREMENTS - 1 }, measure));
  if (costMs < SIGNIFICANT_MS) return {};
  return { frequent_connections: [{ detail: `each new connection takes ${costMs.toFixed(1)} ms` }] };
}

/**
 * Logs the finding once, when the proxy is busy enough to show it. It is advice about speed, so it is no warning.
 * @param dbPaths the application's databases, beginning with the main one
 */
export async function logFrequentConnections(
  dbPaths: readonly string[],
  runtime: CheckRuntime & Pick<Runtime, "log">,
  signal: AbortSignal,
): Promise<void> {
  const logged = new AbortController();
  let [requests, busyIntervals, checkAt] = [0, 0, 1];
  const run = async () => {
    const previous = requests;
    const { read = 0, confirmed = 0 } = readProxyReport(findDatabase(dbPaths[0]!, false))?.requests ?? {};
    requests = read + confirmed;
    if (requests - previous < MIN_REQUESTS || ++busyIntervals < checkAt) return;
    // A check opens connections itself, so it gets rarer while it finds nothing.
    checkAt *= 2;
    for (const db of dbPaths) {
      const [finding] = buildFindings(await checkConnections(db, runtime, signal), db).findings;
      if (finding === undefined) continue;
      runtime.log.info(finding.title.toLowerCase(), { db, cost: finding.items[0]!.detail, remedy: finding.remedy });
      return logged.abort();
    }
  };
  const task = { name: "check for new connections", intervalMs: TRAFFIC_INTERVAL_MS, startsAsleep: true, run };
  await runTask(task, { runtime, signal: AbortSignal.any([signal, logged.signal]) });
}

function timeConnection(dbPath: string, clock: Clock): number {
  const start = clock.now();
  // SQLite parses the schema for a connection's first query.
  withDatabase(dbPath, { readOnly: true }, hasInternalTables);
  return clock.now() - start;
}

async function isOpenedRepeatedly(dbPath: string, runtime: CheckRuntime, signal: AbortSignal): Promise<boolean> {
  // Connections can reuse a descriptor of the database file, but each opens the WAL for writing. Marmot's syncs do not.
  const walPath = `${dbPath}-wal`;
  const watcher = existsSync(walPath) ? runtime.openings?.(walPath, true) : runtime.openings?.(dbPath);
  if (watcher === undefined) return false;
  try {
    let samplesWithOpens = 0;
    for (let sample = 0; sample < SAMPLES && samplesWithOpens < MIN_SAMPLES_WITH_OPENS; sample++) {
      if (!await sleepUnlessAborted(runtime.clock, SAMPLE_INTERVAL_MS, signal)) break;
      if (watcher.any()) samplesWithOpens++;
    }
    return samplesWithOpens === MIN_SAMPLES_WITH_OPENS;
  } finally {
    watcher.close();
  }
}
