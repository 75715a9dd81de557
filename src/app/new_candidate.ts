/**
 * Keeps a new broker candidate unready until the cluster can lose a broker. The node may stand in for one whose disk was
 * deleted, and an orchestrator deletes the next disk as soon as it is ready.
 */
import { formatCommand } from "../core/format.ts";
import type { StreamReplica } from "../core/change_stream_interface.ts";
import { runTask, type TaskContext } from "../core/task_runner.ts";
import { MAX_REPLICA_SILENCE_MS } from "../nats/change_stream.ts";
import type { NatsBroker } from "../nats/jetstream_broker.ts";
import { CLUSTER_SIZE, computeReplicaCount } from "../nats/replica_count.ts";
import { readBrokerWait, writeBrokerWait } from "../state/broker_wait.ts";
import { type BrokerCandidate, type BrokerTopology, readTopology } from "../broker/server/cluster_topology.ts";
import { GatewayStore } from "../broker/gateway/store.ts";
import type { DatabasePaths } from "../state/database_paths.ts";
import { ClusterInspector, type ClusterView, isFullyReplicated } from "../broker/server/cluster_view.ts";
import type { LocalBroker } from "../broker/autocluster/local_broker.ts";
import { hasSameAddresses } from "../broker/autocluster/placement.ts";

const POLL_INTERVAL_MS = 1_000;
/** The first node usually plans a cluster within a second, but its options can rule that out without a sign of it. */
const PLANNING_TIMEOUT_MS = 10_000;
/** The first node probes again every 30 seconds, and DNS often takes as long to learn the name of a new container. */
const OBSTACLE_TIMEOUT_MS = 120_000;
const FORMING_CLUSTER = "this new node waits until three brokers have formed a cluster";
const CHECKING_BROKERS = "this new node is checking whether the cluster needs its broker";
const COPYING_STREAMS = "this new node waits until every broker has a copy of the streams";

export interface BrokerState {
  readonly topology: BrokerTopology;
  /** Those of the first stream, which any client can query. */
  readonly replicas: readonly StreamReplica[];
  /** Undefined unless this node runs a broker. */
  readonly view: ClusterView | undefined;
  /** The time since this node connected. */
  readonly waitedMs: number;
  /** True with --peers. Such nodes are meant to reach each other, whereas an invited one may be behind NAT for good. */
  readonly listsPeers: boolean;
}

/** Starts the wait if the node has never been a candidate. Call it before the node configures its gateway. */
export function prepareBrokerWait(folder: string, isCandidate: boolean): void {
  if (!isCandidate) writeBrokerWait(folder, undefined);
  else if (new GatewayStore(folder).settings() === undefined) writeBrokerWait(folder, CHECKING_BROKERS);
}

/** Updates the recorded wait until it ends. Does nothing if the node is not waiting. */
export async function followBrokerWait(
  local: LocalBroker,
  getConnection: () => NatsBroker,
  { dbPath, folder }: DatabasePaths,
  listsPeers: boolean,
  { runtime, signal }: TaskContext,
): Promise<void> {
  if (readBrokerWait(folder) === undefined) return;
  const [ended, start] = [new AbortController(), runtime.clock.now()];
  const run = async () => {
    const waitedMs = runtime.clock.now() - start;
    const state = { ...await readBrokers(local, getConnection()), waitedMs, listsPeers };
    const reason = describeBrokerWait(local.describe(), state, dbPath);
    if (signal.aborted) return;
    if (reason !== undefined && reason !== readBrokerWait(folder)) runtime.log.info("not ready yet", { reason });
    writeBrokerWait(folder, reason);
    if (reason === undefined) ended.abort();
  };
  const task = { name: "check whether the brokers are complete", intervalMs: POLL_INTERVAL_MS, run };
  await runTask(task, { runtime, signal: AbortSignal.any([signal, ended.signal]) });
}

async function readBrokers(
  { server }: LocalBroker,
  { registry, streams }: NatsBroker,
): Promise<Pick<BrokerState, "topology" | "replicas" | "view">> {
  const [topology, replicas] = await Promise.all([readTopology(registry), streams[0]!.replicas!()]);
  await using inspector = topology.cluster?.ready ? server && new ClusterInspector(server) : undefined;
  return { topology, replicas, view: await inspector?.fetchSettledView() };
}

/** Returns why the node `self` must not be ready yet, or undefined if the cluster is as redundant as it is meant to be. */
export function describeBrokerWait(
  self: BrokerCandidate,
  { topology, replicas, view, waitedMs, listsPeers }: BrokerState,
  dbPath: string,
): string | undefined {
  const { cluster, servers, single, size, obstacle } = topology;
  if (single) return undefined;
  if (cluster === undefined) {
    if (listsPeers && obstacle !== undefined && waitedMs < OBSTACLE_TIMEOUT_MS) {
      return `${FORMING_CLUSTER}: ${obstacle}`;
    }
    return waitedMs < PLANNING_TIMEOUT_MS ? describePlanning(self, topology) : undefined;
  }
  // Until the plan is ready, the other brokers cannot continue without the first one, even if they have its streams.
  if (!cluster.ready) return FORMING_CLUSTER;
  const findReplica = ({ key }: BrokerCandidate) => replicas.find(({ server }) => server === servers[key]);
  const others = cluster.members.filter((member) => member.key !== self.key && findReplica(member) !== undefined);
  // If several have this node's addresses, those are a shared name.
  const predecessors = others.filter((member) => hasSameAddresses(member, self));
  if (predecessors.length === 1) return `this new node is replacing the former broker of ${predecessors[0]!.name}`;
  const offline = others.find((member) => findReplica(member)!.state === "away");
  if (offline !== undefined) {
    return `this new node waits for the offline broker of ${offline.name}, which is replaced after --replace-after. ` +
      `If its disk is gone, run \`${formatCommand("forget", dbPath)} ID --force\` with its ID from \`marmot nodes\``;
  }
  const count = computeReplicaCount(cluster.members.length, size);
  if (replicas.length < count || replicas.some(({ state }) => state !== "current")) return COPYING_STREAMS;
  if (!cluster.members.some(({ key }) => key === self.key)) {
    // A broker that crashed just before this node started still counts as current.
    return waitedMs > MAX_REPLICA_SILENCE_MS ? undefined : CHECKING_BROKERS;
  }
  const isComplete = view !== undefined && view.peers.every((name) => view.running.includes(name)) &&
    isFullyReplicated(view, count);
  return isComplete ? undefined : COPYING_STREAMS;
}

/** A node counts the candidates only once it is among them, so that the later of two sees both. */
function describePlanning(self: BrokerCandidate, { offers, obstacle }: BrokerTopology): string | undefined {
  if (!offers.some(({ key }) => key === self.key)) return CHECKING_BROKERS;
  return offers.length >= CLUSTER_SIZE - 1 && obstacle === undefined ? FORMING_CLUSTER : undefined;
}
