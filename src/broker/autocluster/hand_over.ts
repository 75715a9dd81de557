/**
 * Gives up a leaving node's broker. The node queues in the topology, and stops its broker once a further one runs. The
 * metadata leader recruits that one, removes the stopped one, and ends the turn when every stream is complete again.
 */
import { untilAborted } from "../../core/async.ts";
import type { Registry } from "../../core/broker_interface.ts";
import { pollUntil, retryBroker } from "../../core/retry.ts";
import { systemClock } from "../../runtime/system_runtime.ts";
import { type BrokerTopology, readTopology, requestReplacement } from "../server/cluster_topology.ts";
import { ClusterInspector, isFullyReplicated } from "../server/cluster_view.ts";
import type { EmbeddedServer } from "../server/supervisor.ts";

const POLL_INTERVAL_MS = 250;

export interface HandOverOptions {
  readonly registry: Registry;
  /** This node's public nkey. */
  readonly key: string;
  readonly signal: AbortSignal;
  server(): EmbeddedServer | undefined;
  stopBroker(): Promise<void>;
}

/** Resolves once the cluster does not depend on this node for a broker. Rejects with the reason if it still does. */
export async function handOverBroker({ registry, key, signal, server, stopBroker }: HandOverOptions): Promise<void> {
  const ask = <T>(request: () => Promise<T>) => untilAborted(retryBroker(request, systemClock, signal), signal);
  const waitUntil = (condition: () => Promise<boolean>) => pollUntil(condition, POLL_INTERVAL_MS, systemClock, signal);
  await waitUntil(async () => {
    const topology = await ask(() => requestReplacement(registry, key));
    const { cluster, leaving = [], single, size } = topology;
    if (!cluster?.members.some((member) => member.key === key)) return true;
    if (single) throw new Error("the broker cluster is shrinking");
    if (countAvailable(topology, key) < size) throw new Error("no spare node can take over its broker");
    const own = server();
    return cluster.ready && leaving[0] === key && (own === undefined || await isRedundant(own, size));
  });
  await stopBroker();
  await waitUntil(async () => !(await ask(() => readTopology(registry))).leaving?.includes(key));
}

/** Counts the members and candidates that remain after this node and those ahead of it in the queue. */
function countAvailable({ cluster, offers, leaving = [] }: BrokerTopology, key: string): number {
  const keys = new Set([...cluster!.members, ...offers].map((node) => node.key));
  return keys.difference(new Set(leaving.slice(0, leaving.indexOf(key) + 1))).size;
}

/** Returns true if the metadata and every stream keep their quorum without this broker. */
async function isRedundant(server: EmbeddedServer, size: number): Promise<boolean> {
  const inspector = new ClusterInspector(server);
  try {
    const view = await inspector.fetchSettledView();
    const online = view.peers.filter((name) => view.running.includes(name));
    return online.length > size && isFullyReplicated(view, size) && await inspector.isComplete(online.length);
  } catch {
    // A broker that is still starting, or overloaded, is asked again until the caller's deadline.
    return false;
  } finally {
    await inspector.close();
  }
}
