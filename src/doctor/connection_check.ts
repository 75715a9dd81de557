/** Detects an application that opens the database for every request although parsing its schema is expensive. */
import { existsSync } from "node:fs";
import { sleepUnlessAborted } from "../core/async.ts";
import type { Clock, Runtime } from "../core/runtime_interface.ts";
import { hasInternalTables } from "../sqlite/catalog/internal_tables.ts";
import { withDatabase } from "../state/data_directory.ts";
import type { Observations } from "./findings.ts";

/** About a tenth of a typical page. */
const SIGNIFICANT_MS = 2;
const MEASUREMENTS = 5;
const SAMPLE_INTERVAL_MS = 100;
const SAMPLES = 20;
/** Marmot's reports, health checks and commands also open the database, but in fewer samples than this. */
const MIN_SAMPLES_WITH_OPENS = 6;

type CheckRuntime = Pick<Runtime, "clock" | "openings">;

/** Watches the database for up to two seconds if a connection is expensive. Finds nothing on systems without inotify. */
export async function checkConnections(
  dbPath: string,
  runtime: CheckRuntime,
  signal: AbortSignal,
): Promise<Observations> {
  const costMs = Math.min(...Array.from({ length: MEASUREMENTS }, () => timeConnection(dbPath, runtime.clock)));
  if (costMs < SIGNIFICANT_MS || !await isOpenedRepeatedly(dbPath, runtime, signal)) return {};
  return { frequent_connections: [{ detail: `each new connection takes ${costMs.toFixed(1)} ms` }] };
}

function timeConnection(dbPath: string, clock: Clock): number {
  const start = clock.now();
  // SQLite parses the schema for a connection's first query.
  withDatabase(dbPath, { readOnly: true }, hasInternalTables);
  return clock.now() - start;
}

async function isOpenedRepeatedly(dbPath: string, runtime: CheckRuntime, signal: AbortSignal): Promise<boolean> {
  // The connections of one process can reuse a descriptor of the database file, but each opens the WAL.
  const walPath = `${dbPath}-wal`;
  const watcher = runtime.openings?.(existsSync(walPath) ? walPath : dbPath);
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
