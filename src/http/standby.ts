/** Implements /readyz, /position and /wait from the database's files, while another process replicates it. */
import { EXIT, MarmotError } from "../core/errors.ts";
import type { Clock } from "../core/runtime_interface.ts";
import { waitForPosition, waitUntilPublished } from "../state/position.ts";
import { waitForSite } from "../state/site_position.ts";
import { readStatus } from "../state/status.ts";
import { listNotReadyReasons } from "./dashboard_state.ts";

/** Short, because the wait for a lock blocks this process. */
const PROBE_BUSY_TIMEOUT_MS = 500;

export interface StandbyDatabase {
  readonly dbPath: string;
  readonly clock: Clock;
}

/**
 * Returns the body of a successful response.
 * @throws MarmotError (usage) for an invalid position, or (failure) if the route's condition is not met in time
 */
export async function handleStandbyRoute(
  { dbPath, clock }: StandbyDatabase,
  { pathname, searchParams: query }: URL,
  timeoutMs: number,
  signal: AbortSignal,
): Promise<string> {
  const options = { clock, timeoutMs, signal };
  switch (pathname) {
    case "/readyz": {
      const report = await readStatus(dbPath, PROBE_BUSY_TIMEOUT_MS);
      const reasons = listNotReadyReasons(report);
      if (reasons.length > 0) throw new MarmotError(reasons.join("\n"), EXIT.failure);
      if (!query.has("sync")) return "ok";
      const { cluster } = await waitUntilPublished(dbPath, options);
      await waitForPosition(dbPath, { cluster, sequences: report.shards.map(({ end }) => end) }, options);
      return "ok";
    }
    case "/position":
      return (await waitForSite(dbPath, undefined, options)).text;
    case "/wait": {
      const position = query.get("position") ?? "";
      if (position !== "") await waitForSite(dbPath, position, options);
      return "ok";
    }
    default:
      throw new MarmotError("another Marmot process is replicating this database; retry after it stops", EXIT.failure);
  }
}
