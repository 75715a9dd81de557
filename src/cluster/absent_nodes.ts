/**
 * Forgets the ephemeral nodes that have vanished, and takes back the ID partitions of the nodes that are no longer in
 * the directory. Every running node does this except devices, whose copy of the directory may be old.
 */
import type { Broker } from "../core/broker_interface.ts";
import { supportsWatch } from "../core/registry_client.ts";
import { runTask, type TaskContext } from "../core/task_runner.ts";
import type { IdSequences } from "../sqlite/metadata/id_partitions.ts";
import { listPartitionHolders, releasePartition } from "./id_allocator.ts";
import { readLastSequences } from "./membership.ts";
import { NODES_KEY } from "./status_poll.ts";
import { removeFromDirectory } from "./node_directory.ts";
import type { NodeReport } from "./node_report.ts";
import { recordVanished } from "./vanished_nodes.ts";

/** A starting node has its partition before it has a lease and an entry in the directory. */
const UNLISTED_GRACE_MS = 30_000;
const CHECK_INTERVAL_MS = 15_000;
/** Covers a lost notification, and a node that crashed before it could enter the directory. */
const IDLE_CHECK_INTERVAL_MS = 600_000;

export interface AbsenceContext extends TaskContext {
  engine(): { readonly cursors: readonly number[]; readonly ids: Pick<IdSequences, "partition" | "floor"> };
}

/** When a node was first found without its lease, and the ends of the streams at that time. */
interface Absence {
  readonly since: number;
  readonly sequences: readonly number[];
}

/** Runs until the signal is aborted. */
export async function removeAbsentNodes(
  broker: Broker,
  context: AbsenceContext,
): Promise<void> {
  const { registry, streams } = broker;
  if (registry.isDevice || !supportsWatch(registry) || registry.isLeased === undefined) return;
  const { clock } = context.runtime;
  let absences = new Map<string, Absence>();
  const run = async () => {
    // A failed check starts the clocks again, because no node can renew its lease during an outage.
    const [previous, current] = [absences, new Map<string, Absence>()];
    absences = new Map();
    const nodes = await NODES_KEY.getWatched(registry);
    const unlisted = (await listPartitionHolders(registry)).filter((id) => !nodes.some((node) => node.id === id));
    const ephemeral = nodes.filter(({ forgetAfterMs }) => forgetAfterMs !== undefined);
    const watched = [...unlisted, ...ephemeral.map(({ id }) => id)];
    for (const id of watched) {
      if (await registry.isLeased!(id)) continue;
      const absence = previous.get(id) ?? { since: clock.now(), sequences: await readLastSequences(streams) };
      current.set(id, absence);
      const listed = ephemeral.find((node) => node.id === id);
      if (clock.now() - absence.since < (listed?.forgetAfterMs ?? UNLISTED_GRACE_MS)) continue;
      if (listed !== undefined) await forgetVanished(broker, listed, context);
      const { cursors, ids } = context.engine();
      // This node must know every ID that the absent one has seen.
      if (ids.partition !== undefined && absence.sequences.every((sequence, shard) => cursors[shard]! >= sequence)) {
        await releasePartition(registry, id, ids.floor(), "forgotten");
      }
    }
    absences = current;
    const limits = ephemeral.map(({ forgetAfterMs }) => forgetAfterMs!);
    return watched.length > 0 ? Math.min(CHECK_INTERVAL_MS, ...limits) : undefined;
  };
  const wakeOn = [NODES_KEY.writes(registry)];
  await runTask({ name: "remove absent nodes", wakeOn, intervalMs: IDLE_CHECK_INTERVAL_MS, run }, context);
}

/** The node keeps its key, so that it can publish its pending changes if it was only cut off. */
async function forgetVanished(
  broker: Broker,
  node: NodeReport,
  { runtime }: TaskContext,
): Promise<void> {
  const { id, key, name, server, mainNode } = node;
  // The first node reports no key, but has access through its broker.
  if (mainNode === undefined && (key ?? server) !== undefined) await recordVanished(broker.registry, node);
  if (key !== undefined) await broker.withdrawCandidate?.(key);
  await removeFromDirectory(broker.registry, [id]);
  runtime.log.info("forgot an ephemeral node that stayed offline", { node: name });
}
