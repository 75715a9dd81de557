/** Collects the node status that the dashboard, the readiness check and the metrics report. */
import { setTimeout as sleep } from "node:timers/promises";
import { listConflicts } from "../node/admin/conflicts.ts";
import { MarmotError } from "../core/errors.ts";
import { retry, type RetryPolicy } from "../core/retry.ts";
import type { Node } from "../node/node.ts";
import { sqliteProblem } from "../sqlite/driver/connection.ts";
import { readOwnStatus, type StatusReport } from "../state/status.ts";
import type { Observer } from "./cluster_cache.ts";

/** The dashboard shows only the most recent conflicts and snapshots. */
const CONFLICTS_SHOWN = 50;
const SNAPSHOTS_SHOWN = 10;
/** How long to keep retrying while an application has the database locked. */
const LOCKED_MS = 5_000;
const LOOK_MS = 50;
const NOTHING = { report: null, ready: false, nodes: [], snapshots: [], conflicts: [] };

export async function reportOf(node: Node | undefined): Promise<StatusReport | undefined> {
  return node === undefined ? undefined : await statusOf(node);
}

/** Reads the node's status. Retries asynchronously on a lock, because SQLite's busy wait would block the whole node. */
export function statusOf(node: Node): Promise<StatusReport> {
  const deadline = performance.now() + LOCKED_MS;
  const policy: RetryPolicy = (error) => {
    const isLocked = error instanceof MarmotError && sqliteProblem(error.cause) === "busy";
    return isLocked && performance.now() < deadline ? LOOK_MS : undefined;
  };
  const read = () => readOwnStatus(node.dbPath, node.status(), () => {}, 0)[0];
  return retry(read, policy, { sleep: (ms) => sleep(ms) }, new AbortController().signal);
}

type Standing = Pick<StatusReport, "running" | "connected" | "shards" | "parked" | "stops">;

/** Returns the reasons why the node is not fully replicating. The list is empty if the node is ready. */
export function reasonsAgainst({ running, connected, shards, parked, stops }: Standing): string[] {
  if (!running) return ["node is starting"];
  return [
    ...connected ? [] : ["broker is unreachable"],
    ...stops,
    ...shards.flatMap(({ stream, stopped }) => stopped === null ? [] : [`${stream}: ${stopped}`]),
    ...parked.map(({ table, reason }) => `${table}: ${reason}`),
  ];
}

/** Returns the JSON body of GET /state. */
export async function stateOf(node: Node | undefined, observer: Observer | undefined): Promise<string> {
  const report = await reportOf(node);
  if (node === undefined || observer === undefined || report === undefined) return JSON.stringify(NOTHING);
  const state: Record<keyof typeof NOTHING, unknown> = {
    report,
    ready: reasonsAgainst(report).length === 0,
    nodes: await observer.nodes(),
    snapshots: (await observer.snapshots()).slice(-SNAPSHOTS_SHOWN).reverse(),
    conflicts: (await listConflicts(node.dbPath, {})).slice(-CONFLICTS_SHOWN).reverse(),
  };
  return JSON.stringify(state, (_, value) => typeof value === "bigint" ? String(value) : value);
}
