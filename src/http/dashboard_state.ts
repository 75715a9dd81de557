/** Collects the node status that the dashboard, the readiness check and the metrics report. */
import { setTimeout as sleep } from "node:timers/promises";
import { MarmotError } from "../core/errors.ts";
import { describeEvent } from "../core/events.ts";
import { retry, type RetryPolicy } from "../core/retry.ts";
import { addFindings, DEFAULT_SETTINGS, type ExaminedStatus, readSchemaKey } from "../doctor/examine.ts";
import type { Node } from "../node/node.ts";
import { sqliteProblem } from "../sqlite/driver/connection.ts";
import { readStatusInProcess, type StatusReport } from "../state/status.ts";
import type { ClusterCache } from "./cluster_cache.ts";

/** The dashboard shows only the most recent snapshots. */
const MAX_SNAPSHOTS = 10;
/** How long to keep retrying while an application has the database locked. */
const LOCK_TIMEOUT_MS = 5_000;
const LOCK_RETRY_MS = 50;
const EMPTY_STATE = { report: null, ready: false, nodes: [], snapshots: [], conflicts: [], events: [] };

/** Reads the node's status with the findings of `marmot doctor`. Returns undefined while the node is starting. */
export async function readReportIfStarted(node: Node | undefined): Promise<ExaminedStatus | undefined> {
  if (node === undefined) return undefined;
  return await retryWhileLocked(() => {
    const [report, schemaKey] = readStatusInProcess(node.dbPath, node.status(), readSchemaKey, 0);
    return addFindings(report, DEFAULT_SETTINGS, { busyTimeoutMs: 0, schemaKey });
  });
}

export function readReport(node: Node): Promise<StatusReport> {
  return retryWhileLocked(() => readStatusInProcess(node.dbPath, node.status(), () => {}, 0)[0]);
}

/** Retries asynchronously, because SQLite's busy wait would block the whole node. */
function retryWhileLocked<T>(read: () => T): Promise<T> {
  const deadline = performance.now() + LOCK_TIMEOUT_MS;
  const policy: RetryPolicy = (error) => {
    const isLocked = error instanceof MarmotError && sqliteProblem(error.cause) === "busy";
    return isLocked && performance.now() < deadline ? LOCK_RETRY_MS : undefined;
  };
  return retry(read, policy, { sleep: (ms) => sleep(ms) }, new AbortController().signal);
}

type ReadinessStatus = Pick<StatusReport, "running" | "connected" | "shards" | "parked" | "stops">;

/** Returns the reasons why the node is not fully replicating. The list is empty if the node is ready. */
export function listNotReadyReasons({ running, connected, shards, parked, stops }: ReadinessStatus): string[] {
  if (!running) return ["node is starting"];
  return [
    ...connected ? [] : ["broker is unreachable"],
    ...stops,
    ...shards.flatMap(({ stream, stopped }) => stopped === null ? [] : [`${stream}: ${stopped}`]),
    ...parked.map(({ table, reason }) => `${table}: ${reason}`),
  ];
}

/** Returns the JSON body of GET /state. */
export async function renderDashboardState(node: Node | undefined, cache: ClusterCache | undefined): Promise<string> {
  const report = await readReportIfStarted(node);
  if (node === undefined || cache === undefined || report === undefined) return JSON.stringify(EMPTY_STATE);
  const state: Record<keyof typeof EMPTY_STATE, unknown> = {
    report,
    events: report.events?.map((count) => ({ ...count, description: describeEvent(count.event) })) ?? [],
    ready: listNotReadyReasons(report).length === 0,
    nodes: await cache.nodes(),
    snapshots: (await cache.snapshots()).slice(-MAX_SNAPSHOTS).reverse(),
    conflicts: await retryWhileLocked(() => cache.conflicts.read()),
  };
  return JSON.stringify(state, (_, value) => typeof value === "bigint" ? String(value) : value);
}
