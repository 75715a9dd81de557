/** What Prometheus reads: names and units by its conventions, made anew from the node's status at each look. */
import { Counter, Gauge, Registry } from "prom-client";
import { msSince, type Problem } from "../core/problems.ts";
import type { ListedNode } from "../cluster/node_directory.ts";
import type { Manifest } from "../backup/snapshot/manifest.ts";
import type { ShardStatus, StatusReport } from "../state/status.ts";
import { VERSION } from "../core/version.ts";
import { reasonsAgainst } from "./dashboard_state.ts";

const SUBJECTS: readonly Problem["subject"][] = ["node", "broker", "shard", "table"];

/** What the status does not have. */
export interface Around {
  readonly nodes: readonly ListedNode[];
  readonly snapshots: readonly Manifest[];
  /** undefined if the node has no store */
  readonly storeUp: boolean | undefined;
  readonly pendingSeconds: number;
}

/** By the value of a label; or one number without any. */
type Values = number | readonly (readonly [label: string, value: number])[];

class Metrics {
  readonly registry = new Registry();

  gauge(name: string, help: string, values: Values, label?: string): void {
    const gauge = new Gauge(this.named(name, help, label));
    if (typeof values === "number") gauge.set(values);
    else for (const [of, value] of values) gauge.set({ [label!]: of }, value);
  }

  counter(name: string, help: string, values: Values, label?: string): void {
    const counter = new Counter(this.named(`${name}_total`, help, label));
    if (typeof values === "number") counter.inc(values);
    else for (const [of, value] of values) counter.inc({ [label!]: of }, value);
  }

  private named(name: string, help: string, label: string | undefined) {
    return { name: `marmot_${name}`, help, labelNames: label === undefined ? [] : [label], registers: [this.registry] };
  }
}

/** @param report undefined while the node starts */
export async function metricsOf(
  report: StatusReport | undefined,
  around: Around | undefined,
): Promise<{ type: string; text: string }> {
  const metrics = new Metrics();
  metrics.gauge("build_info", "The version of Marmot, as a label.", [[VERSION, 1]], "version");
  const ready = report !== undefined && reasonsAgainst(report).length === 0;
  metrics.gauge("ready", "1 while the node replicates, 0 otherwise.", Number(ready));
  if (report !== undefined) {
    addStreams(metrics, report);
    addChanges(metrics, report, around?.pendingSeconds ?? 0);
    addTroubles(metrics, report);
    addVerified(metrics, report);
  }
  if (around !== undefined) addCluster(metrics, around);
  return { type: metrics.registry.contentType, text: await metrics.registry.metrics() };
}

function addVerified(metrics: Metrics, { verified }: StatusReport): void {
  if (verified === undefined) return;
  const finished = Date.parse(verified.finished) / 1_000;
  metrics.gauge("verified_timestamp_seconds", "When all nodes' tables were compared last.", finished);
  metrics.gauge("verified_rows", "Rows that were compared then.", verified.rows);
  metrics.gauge("verified_differences", "Rows of these in which nodes differed.", verified.differences);
}

function addStreams(metrics: Metrics, { connected, shards }: StatusReport): void {
  metrics.gauge("broker_connected", "1 while the broker is there.", Number(connected));
  const byStream = (name: string, help: string, value: (shard: ShardStatus) => number | undefined) => {
    const values = shards.map((shard) => [shard.stream, value(shard)] as const);
    metrics.gauge(name, help, values.flatMap(([of, value]) => value === undefined ? [] : [[of, value]]), "stream");
  };
  byStream(
    "shard_behind_messages",
    "Messages of a stream that this node has not applied yet.",
    ({ cursor, end }) => end - cursor,
  );
  byStream(
    "shard_stopped",
    "1 for a stream that does not go on before somebody mends something.",
    ({ stopped }) => Number(stopped !== null),
  );
  byStream("stream_bytes", "What a stream holds.", ({ bytes }) => bytes);
  byStream(
    "stream_limit_bytes",
    "What a stream may hold: above that its oldest messages go.",
    ({ maxBytes = -1 }) => maxBytes < 0 ? undefined : maxBytes,
  );
}

function addChanges(metrics: Metrics, { pending, parked, problems = [], rows = [] }: StatusReport, age: number): void {
  const total = pending.reduce((sum, { entries }) => sum + entries, 0);
  metrics.gauge("pending_changes", "Changes of this node that no other one has yet.", total);
  metrics.gauge("pending_seconds", "For how long the oldest of them may have waited.", total === 0 ? 0 : age);
  metrics.gauge(
    "table_pending_changes",
    "Changes of this node that no other one has yet, by table.",
    pending.map(({ table, entries }) => [table, entries]),
    "table",
  );
  metrics.gauge(
    "parked_changes",
    "Changes of other nodes that wait for a migration here.",
    parked.map(({ table, changes }) => [table, changes]),
    "table",
  );
  const since = (called: string) =>
    problems.find(({ subject, name }) => subject === "table" && isSame(name, called))?.since;
  metrics.gauge(
    "parked_seconds",
    "For how long they have waited.",
    parked.map(({ table }) => [table, secondsSince(since(table))]),
    "table",
  );
  metrics.counter("rows_in", "Rows of other nodes that were applied.", rows.map((row) => [row.table, row.in]), "table");
  metrics.counter(
    "rows_out",
    "Rows of this node that the cluster has.",
    rows.map((row) => [row.table, row.out]),
    "table",
  );
}

function addTroubles(
  metrics: Metrics,
  { conflicts, problems = [], events = [], locks, restored }: StatusReport,
): void {
  if (restored !== undefined) {
    const help = "When `marmot verify --restore` last succeeded here.";
    metrics.gauge("last_verified_restore_timestamp_seconds", help, Date.parse(restored) / 1_000);
  }
  metrics.gauge("conflicts", "Conflicts that are kept: `marmot conflicts` lists them.", conflicts?.all ?? 0);
  metrics.counter(
    "conflicts_dropped",
    "Conflicts dropped from the conflict log by its limits.",
    conflicts?.dropped ?? 0,
  );
  const subjects = new Map(SUBJECTS.map((subject) => [subject, 0]));
  for (const { subject } of problems) subjects.set(subject, subjects.get(subject)! + 1);
  metrics.gauge("problems", "What is in the way now, or may soon be.", [...subjects], "subject");
  const counts = events.map(({ event, times }) => [event, times] as const);
  metrics.counter("events", "What happened since this Marmot started.", counts, "event");
  metrics.counter("lock_waits", "How often another process's lock was in the way.", locks?.waits ?? 0);
  metrics.counter("lock_wait_seconds", "For how long it was.", (locks?.ms ?? 0) / 1_000);
}

function addCluster(metrics: Metrics, { nodes, snapshots, storeUp }: Around): void {
  const byNode = (name: string, help: string, value: (node: ListedNode) => number) => {
    metrics.gauge(name, help, nodes.map((node) => [node.name, value(node)]), "node");
  };
  byNode("node_up", "1 for a node of the cluster that runs.", ({ state }) => Number(state === "runs"));
  byNode("node_behind_messages", "Messages that a node has not applied.", ({ behind }) => behind.messages);
  byNode("node_behind_seconds", "How old the first of them is.", ({ behind }) => behind.seconds);
  if (storeUp === undefined) return;
  metrics.gauge("store_up", "1 if the last attempt to list the store succeeded, 0 otherwise.", Number(storeUp));
  const last = snapshots.at(-1);
  const help = "When the newest snapshot in the store was made; 0 if none is known.";
  metrics.gauge("last_snapshot_timestamp_seconds", help, last === undefined ? 0 : Date.parse(last.time) / 1_000);
}

function isSame(name: string | null, table: string): boolean {
  return name?.toLowerCase() === table.toLowerCase();
}

function secondsSince(time: string | undefined): number {
  return time === undefined ? 0 : Math.max(0, msSince(time) / 1_000);
}
