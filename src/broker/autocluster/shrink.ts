/** Reduces the cluster to this node's broker while nodes continue to write. */
import { setTimeout as sleep } from "node:timers/promises";
import type { Registry } from "../../core/broker_interface.ts";
import { BACKUP_STOP_TIMEOUT_MS, DEPARTURE_TIMEOUT_MS } from "../../core/defaults.ts";
import { GatewayStore } from "../gateway/store.ts";
import type { Log } from "../../core/runtime_interface.ts";
import {
  type BrokerTopology,
  type ClusterPlan,
  findSurvivor,
  readTopology,
  updateTopology,
} from "../server/cluster_topology.ts";
import { becomeSoleMember } from "./forced_takeover.ts";
import { ClusterInspector } from "../server/cluster_view.ts";
import { HOLD_LEADERS_SUBJECT } from "../server/leader_gathering.ts";
import type { EmbeddedServer } from "../server/supervisor.ts";
import { buildPauseUpdate, buildResumeUpdate } from "../../nats/stream_pause.ts";
import { resumeStream } from "./replica_count.ts";
import { type JetStreamSession, openJetStreamSession, persistReplicas } from "./migrate_streams.ts";
import { stepDown } from "../server/cluster_monitor.ts";
import type { BrokerIdentity } from "../gateway/address_exchange.ts";

const POLL_INTERVAL_MS = 250;
const APPLY_POLL_INTERVAL_MS = 20;
const CONSOLIDATE_TIMEOUT_MS = 5 * 60_000;
/** How long to wait for the other members to leave. An offline member finds out when it returns. */
const LEAVE_TIMEOUT_MS = 15_000;
/** Matches buckets, which need no pause: only their leader serves reads, and only from data that it has stored. */
const BUCKET_STREAM_PATTERN = /^(KV|OBJ)_/;

interface ShrinkContext extends JetStreamSession {
  /** The name of the broker that keeps the streams. */
  readonly own: string;
  readonly overview: ClusterInspector;
  readonly signal: AbortSignal;
}

export interface ShrinkOptions extends BrokerIdentity {
  readonly server: EmbeddedServer;
  readonly registry: Registry;
  readonly signal: AbortSignal;
}

/** Returns true if a single broker was requested, on the node with this key. */
export function isShrinkingTo(key: string, topology: BrokerTopology): boolean {
  return topology.single && findSurvivor(topology)?.key === key;
}

/** Returns true once this broker is the only member and must restart as a standalone one, or false to try again. */
export async function shrinkCluster(
  { folder, key, keyFile, server, registry, signal }: ShrinkOptions,
  log: Log,
): Promise<boolean> {
  const createDeadline = (ms: number) => AbortSignal.any([signal, AbortSignal.timeout(ms)]);
  log.info("shrinking the cluster to one broker; moving all streams to this node");
  try {
    await consolidateStreams(server, createDeadline(CONSOLIDATE_TIMEOUT_MS));
  } catch (error) {
    log.warn("cannot move the streams to this node's broker; retrying", { reason: String(error) });
    return false;
  }
  const inspector = new ClusterInspector(server);
  const { running } = await inspector.fetchView(false).finally(() => inspector.close());
  const topology = await readTopology(registry);
  if (!isShrinkingTo(key, topology)) return false;
  const { cluster: plan, leaving = [] } = topology;
  const { members, users } = plan!;
  // A leaving seed finishes as a client, although no gateway has admitted it.
  const guests = [members[0]!.key].filter((seed) => seed !== key && leaving.includes(seed));
  // From this point, the node can start alone even after a crash.
  const reducedPlan = becomeSoleMember(folder, { ...plan!, users: [...users, ...guests] }, key, keyFile);
  expireAccess(folder, guests.filter((guest) => !users.includes(guest)), log);
  const others = members.map((member) => member.key)
    .filter((other) => other !== key && running.includes(topology.servers[other] ?? ""));
  await dismissMembers(registry, reducedPlan, others, createDeadline(LEAVE_TIMEOUT_MS)).catch((error) =>
    log.debug("some members will learn of the shrink from the gateway", { reason: String(error) })
  );
  signal.throwIfAborted();
  return true;
}

/** No command revokes a former seed's key, which must not stay valid if the node is killed before it has left. */
function expireAccess(folder: string, keys: readonly string[], log: Log): void {
  sleep(DEPARTURE_TIMEOUT_MS + BACKUP_STOP_TIMEOUT_MS, undefined, { ref: false })
    .then(() => new GatewayStore(folder).removeMembers(keys))
    .catch((error) => log.warn("cannot end the access of the former first node", { reason: String(error) }));
}

/**
 * Publishes the reduced plan and waits until the other members have acknowledged it. This may reject, because their
 * brokers lose quorum once most of them have left.
 */
async function dismissMembers(
  registry: Registry,
  cluster: ClusterPlan,
  keys: readonly string[],
  signal: AbortSignal,
): Promise<void> {
  let { informed } = await updateTopology(registry, (topology) => ({ ...topology, cluster, informed: [] }));
  while (!keys.every((key) => informed.includes(key))) {
    await sleep(POLL_INTERVAL_MS, undefined, { signal });
    ({ informed } = await readTopology(registry));
  }
}

/** Resolves once this broker holds the only replica of every stream. Rejects on abort, and can be called again. */
export async function consolidateStreams(server: EmbeddedServer, signal: AbortSignal): Promise<void> {
  await using session = await openJetStreamSession(server);
  await using overview = new ClusterInspector(server);
  const context = { ...session, own: server.name, overview, signal };
  // Repeat until a pass changes nothing, because streams may be created or replicated again concurrently.
  for (let isDone = false; !isDone;) {
    isDone = true;
    for await (const name of session.manager.streams.names()) {
      for (; !await advanceStream(context, name); isDone = false) {
        await sleep(POLL_INTERVAL_MS, undefined, { signal });
      }
    }
  }
}

/**
 * Takes one step towards a single local replica, and returns true if the stream is already there. nats-server keeps the
 * leader's replica, so this broker must first get a replica and become the leader.
 */
async function advanceStream(context: ShrinkContext, name: string): Promise<boolean> {
  const { connection, manager, own, overview } = context;
  // The metadata leader would otherwise take the stream back.
  connection.publish(HOLD_LEADERS_SUBJECT);
  const { config, cluster } = await manager.streams.info(name);
  // An interrupted attempt may have left the stream paused. Resume it, because the steps before the pause may be slow.
  if (await resumeStream(context, config)) return false;
  const { num_replicas } = config;
  const replicaHosts = [cluster?.leader, ...(cluster?.replicas ?? []).map((replica) => replica.name)];
  // Wait while a replica change is in progress. Missing replicas can also mean that brokers have left.
  if (replicaHosts.length > num_replicas || (replicaHosts.length < num_replicas && !replicaHosts.includes(own))) {
    return false;
  }
  if (!replicaHosts.includes(own)) await manager.streams.update(name, { num_replicas: num_replicas + 1 });
  else if (num_replicas === 1) return true;
  // nats-server would let this broker lead even while its replica is still catching up.
  else if (!await overview.isHealthy()) return false;
  else if (cluster?.leader !== own) await stepDown(connection, { stream: name, to: own });
  else {
    const pauseUpdate = BUCKET_STREAM_PATTERN.test(name) ? {} : buildPauseUpdate(config);
    const resumeUpdate = buildResumeUpdate({ ...config, ...pauseUpdate });
    await persistReplicas(context, config);
    // This also logs that the previous request is committed. A restart replays only such entries.
    await manager.streams.update(name, pauseUpdate);
    try {
      await waitUntilApplied(context, cluster.raft_group!);
      await manager.streams.update(name, { ...resumeUpdate, num_replicas: 1 });
    } catch (error) {
      // If this broker has died, the new metadata leader resumes the stream instead.
      await manager.streams.update(name, resumeUpdate).catch(() => {});
      throw error;
    }
  }
  return false;
}

/**
 * Waits until this broker has applied its whole Raft log and the log has stopped growing. Other replicas may already
 * have delivered those messages. nats-server deletes the log when it drops them, so an overloaded broker would lose the
 * entries that it has not applied.
 */
async function waitUntilApplied({ connection, overview, signal }: ShrinkContext, group: string): Promise<void> {
  for (let previousIndex = -1;; await sleep(APPLY_POLL_INTERVAL_MS, undefined, { signal })) {
    connection.publish(HOLD_LEADERS_SUBJECT);
    const progress = await overview.fetchRaftProgress(group);
    if (progress === undefined) throw new Error(`this broker is not a member of the Raft group ${group}`);
    const { lastIndex, appliedIndex } = progress;
    if (appliedIndex >= lastIndex && lastIndex === previousIndex) return;
    previousIndex = lastIndex;
  }
}
