/** Tells the cluster about nodes that have changes which its streams have lost. See docs/internals/repair.md. */
import type { Registry } from "../core/broker_interface.ts";
import type { Problems } from "../core/problems.ts";
import { jsonKey, supportsWatch } from "../core/registry_client.ts";
import { runTask, type TaskContext } from "../core/task_runner.ts";
import type { MovedRow, ReusedId } from "../sqlite/image/move_ids.ts";
import { NODES_KEY } from "./status_poll.ts";
import type { VersionVector } from "./version_vector.ts";
import { isRestrictedId, may, selectTrusted } from "../core/roles.ts";
import { formatCommandOn } from "../core/suggested_commands.ts";

const POLL_INTERVAL_MS = 1_000;
/** A device may not be notified that the other node has been forgotten. */
const RECHECK_INTERVAL_MS = 600_000;

/** Records that a node publishes lost changes again. Times are the broker's, in milliseconds since the Unix epoch. */
export interface Republication {
  readonly by: string;
  /** The time of that node's newest lost message, and its version vector of each shard. */
  readonly time: number;
  readonly seen: readonly VersionVector[];
  /** The time of the newest message of the continuing streams. */
  readonly at: number;
  readonly moved: readonly MovedRow[];
  /** The IDs that the cluster may have generated again, and that no move shows because that node has no such row. */
  readonly reused?: readonly ReusedId[];
  readonly isDone: boolean;
}

interface Splits {
  /** The IDs of the nodes that have lost changes. */
  readonly nodes: readonly string[];
  readonly republished: readonly Republication[];
}

export const SPLITS_KEY = jsonKey<Splits>("splits", { nodes: [], republished: [] });

export async function reportSplit(registry: Registry, id: string): Promise<void> {
  await SPLITS_KEY.update(
    registry,
    (all) => all.nodes.includes(id) ? undefined : { ...all, nodes: [...all.nodes, id] },
  );
}

/** A full member does not rely on a device's claim to have published lost changes, and publishes its own. */
export function selectCredible(records: readonly Republication[], { restriction }: Registry): Republication[] {
  return records.filter(({ by }) => !may(restriction, "be trusted") || !isRestrictedId(by));
}

/** Only the latest record needs its IDs, and the entry has no room for more. */
export function omitIds<T extends object>(
  record: T & { readonly reused?: unknown },
): Omit<T, "reused"> & { moved: [] } {
  const { reused: _, ...rest } = record;
  return { ...rest, moved: [] };
}

/** Returns the name of another member that has not finished publishing lost changes. */
export function findRepublisher(
  records: readonly Republication[],
  members: readonly { readonly id: string; readonly name: string }[],
  ownId: string,
): string | undefined {
  return members.find(({ id }) => id !== ownId && records.some(({ by, isDone }) => by === id && !isDone))?.name;
}

interface SplitContext extends TaskContext {
  readonly problems: Problems;
  nodeId(): string;
  /** Returns true once this node follows all streams again, and has published its pending changes. */
  hasRejoined(): Promise<boolean>;
}

/** Fails this node's check while another full member has lost changes, and withdraws its own report when it has rejoined. */
export async function monitorSplits(registry: Registry, context: SplitContext): Promise<void> {
  if (!supportsWatch(registry)) return;
  const split = context.problems.condition({ subject: "broker", message: "the cluster is split", level: "warn" });
  const run = async () => {
    const [{ nodes }, id] = [await SPLITS_KEY.getWatched(registry), context.nodeId()];
    // A reader or a device could fail every node's check at will. Its own report shows that it has stopped.
    const members = nodes.length === 0 ? [] : selectTrusted(await NODES_KEY.get(registry));
    const names = members.filter((node) => node.id !== id && nodes.includes(node.id)).map(({ name }) => name);
    if (names.length === 0) split.clear();
    else split.raise(describeSplit(names), {}, "cluster_split");
    if (!nodes.includes(id)) return names.length > 0 ? RECHECK_INTERVAL_MS : undefined;
    if (!await context.hasRejoined()) return POLL_INTERVAL_MS;
    await SPLITS_KEY.update(registry, (all) => ({
      nodes: all.nodes.filter((other) => other !== id),
      republished: all.republished.map((record) => record.by === id ? { ...record, isDone: true } : record),
    }));
  };
  const wakeOn = [SPLITS_KEY.writes(registry), NODES_KEY.writes(registry)];
  await runTask({ name: "check for a split cluster", wakeOn, run }, context);
}

function describeSplit(names: readonly string[]): string {
  const status = names.length === 1 ? formatCommandOn("status", names[0]!) : "marmot status DATABASE";
  const verb = names.length === 1 ? "has" : "have";
  return `it has lost changes that only ${names.join(", ")} ${verb}. Run \`${status}\` there. For a node ` +
    "that is gone, run `marmot forget NODE`";
}
