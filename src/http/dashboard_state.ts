/** Collects the node status that the dashboard, the readiness check and the metrics report. */
import { dirname } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { formatTotals, sortWorstFirst } from "../cluster/node_summary.ts";
import { MarmotError } from "../core/errors.ts";
import { describeEvent } from "../core/events.ts";
import { formatCommand } from "../core/format.ts";
import { msSince } from "../core/problems.ts";
import { retry, type RetryPolicy } from "../core/retry.ts";
import { completeMessage } from "../state/remedies.ts";
import { addFindings, DEFAULT_SETTINGS, type ExaminedStatus, readSchemaKey } from "../doctor/examine.ts";
import type { Node } from "../node/node.ts";
import { readFreeBytes } from "../runtime/free_space.ts";
import { sqliteProblem } from "../sqlite/driver/connection.ts";
import { readBackupFile } from "../state/backup_file.ts";
import { findDatabase } from "../state/data_directory.ts";
import {
  combineLeases,
  findPause,
  listStops,
  readStatusInProcess,
  requestStatus,
  type StatusReport,
} from "../state/status.ts";
import type { ClusterCache } from "./cluster_cache.ts";
import type { Facts } from "./dashboard_concerns.ts";
import { decideVerdicts, describeNodes, findWeakestQuorum } from "./dashboard_verdicts.ts";
import type { Backup, State, Uploads } from "./page/state.ts";
import type { ServedDatabase, ServedSite } from "./served_site.ts";

/** The dashboard shows only the most recent snapshots. */
const MAX_SNAPSHOTS = 10;
/** How long to keep retrying while an application has the database locked. */
const LOCK_TIMEOUT_MS = 5_000;
const LOCK_RETRY_MS = 50;
/** Older results count as unknown. Each limit leaves time for one slow refresh of the cache. */
const MAX_NODES_AGE_MS = 25_000;
const MAX_REPLICAS_AGE_MS = 15_000;
const MAX_STORE_CHECK_AGE_MS = 120_000;

/** The schema is examined only after it has changed, and no check reads the application's rows. */
export async function readExaminedReport(node: Node): Promise<ExaminedStatus> {
  // A device deletes its published entries when it is asked.
  const { mayBeOffline, commitWait } = node.status();
  if (mayBeOffline !== undefined && commitWait === "application") await requestStatus(findDatabase(node.dbPath, false));
  return retryWhileLocked(() => {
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

type ReadinessStatus = Pick<
  StatusReport,
  "running" | "connected" | "shards" | "parked" | "stops" | "lease" | "problems"
>;

/** Returns the reasons why the node is not fully replicating. The list is empty if the node is ready. */
export function listNotReadyReasons(status: ReadinessStatus): string[] {
  const { running, connected } = status;
  if (!running) return ["node is starting"];
  return [
    ...connected ? [] : [findPause(status) ? `node is ${findPause(status)}ing` : "broker is unreachable"],
    ...listStops(status),
  ];
}

/** Returns the JSON body of GET /state. */
export async function renderDashboardState(site: ServedSite | undefined, query: URLSearchParams): Promise<string> {
  const state = site === undefined ? describeStart() : await collectSiteState(site, query);
  return JSON.stringify(state, (_, value) => typeof value === "bigint" ? String(value) : value);
}

function describeStart(): State {
  const cluster = { nodes: [], nodesCurrent: false, quorum: null, backup: null, snapshots: [] };
  const time = new Date().toISOString();
  return { time, report: null, ready: false, ...decideVerdicts(undefined), ...cluster, conflicts: [], events: [] };
}

/** The answers and concerns cover the whole site. The rest describes the selected database. */
async function collectSiteState(site: ServedSite, query: URLSearchParams): Promise<State> {
  const [{ databases }, selected] = [site, site.select(query)];
  const all = await Promise.all(databases.map(async (one) => ({ name: one.name, ...await collectState(one) })));
  const shown = all[databases.indexOf(selected)]!;
  const isUploads = ({ facts }: typeof shown) => facts.report.files !== undefined;
  const getLabel = (one: typeof shown) => isUploads(one) ? "uploads" : one.name;
  const others = all.filter((one) => one !== shown).map((one) => ({ name: getLabel(one), facts: one.facts }));
  const listed = all.map((one) => ({ name: one.name, label: getLabel(one), ready: one.state.ready }));
  const reports = all.map(({ facts }) => facts.report);
  const uploads = all.find(isUploads);
  return {
    ...shown.state,
    ...decideVerdicts(shown.facts, others),
    ...others.length > 0 && { databases: listed },
    site: {
      proxy: reports[0]!.proxy,
      lease: combineLeases(reports),
      restorableUntil: reports.map(({ restorableUntil = "" }) => restorableUntil).sort()[0] || undefined,
      uploads: uploads && describeUploads(uploads.facts.report, uploads.state.ready),
    },
  };
}

function describeUploads({ files, rows, pending }: StatusReport, ready: boolean): Uploads {
  const { behind, unwritten, awaited } = files!;
  const traffic = rows?.find(({ table }) => table === "files");
  return {
    ready,
    behind,
    outgoing: pending.find(({ table }) => table === "files")?.entries ?? 0,
    incoming: unwritten + (awaited ?? 0),
    sent: traffic?.out ?? 0,
    received: traffic?.in ?? 0,
  };
}

async function collectState(
  { node, cache }: ServedDatabase,
): Promise<{ readonly facts: Facts; readonly state: Omit<State, "verdicts" | "concerns"> }> {
  const [listed, replicas, snapshots] = await Promise.all([cache.nodes(), cache.replicas(), cache.snapshots()]);
  const report = await readExaminedReport(node);
  const conflicts = await retryWhileLocked(() => cache.conflicts.read());
  const nodes = describeNodes(sortWorstFirst(listed));
  // Only this node's entry was stamped by this clock.
  const own = nodes.find(({ id }) => id === report.node);
  const nodesCurrent = own !== undefined && Math.abs(msSince(own.time)) <= MAX_NODES_AGE_MS;
  const quorum = replicas.ageMs <= MAX_REPLICAS_AGE_MS ? findWeakestQuorum(replicas.streams) : null;
  const backup = readBackup(report, nodes, cache);
  const freeBytes = readFreeBytes(dirname(report.db));
  const { pendingSeconds } = cache;
  const state = {
    time: new Date().toISOString(),
    report,
    ready: listNotReadyReasons(report).length === 0,
    statusCommand: formatCommand("status", report.db),
    ...Number.isFinite(freeBytes) && { freeBytes },
    nodes,
    ...nodes.length === 0 && { knownNodes: describeNodes(sortWorstFirst(cache.knownNodes)) },
    nodesCurrent,
    ...nodesCurrent && { totals: formatTotals(listed) },
    quorum,
    backup,
    snapshots: snapshots.slice(-MAX_SNAPSHOTS).reverse(),
    conflicts,
    events:
      report.events?.map((count) => ({ ...count, description: completeMessage(describeEvent(count.event), node) })) ??
        [],
  };
  return { state, facts: { report, pendingSeconds, nodes: nodesCurrent ? nodes : [], quorum, backup } };
}

function readBackup(
  report: StatusReport,
  nodes: Facts["nodes"],
  { storeUp, storeCheckAgeMs }: ClusterCache,
): Backup | null {
  const known = readBackupFile(findDatabase(report.db, false));
  if (known === undefined) return null;
  return {
    snapshot: known.snapshot ?? null,
    hasStore: storeUp !== undefined,
    storeUp: storeCheckAgeMs <= MAX_STORE_CHECK_AGE_MS ? storeUp ?? null : null,
    tested: [report, ...nodes].flatMap(({ restored }) => restored ?? []).sort().at(-1) ?? null,
  };
}
