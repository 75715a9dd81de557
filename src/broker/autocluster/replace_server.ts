/**
 * Keeps an automatic cluster at its target size. A broker that stays offline is replaced by a candidate, because a
 * cluster of three with one broker down cannot tolerate another failure. Only the metadata leader acts.
 */
import type { Registry } from "../../core/broker_interface.ts";
import type { Log } from "../../core/runtime_interface.ts";
import { getBrokerFiles } from "../server/files.ts";
import { ClusterInspector, type ClusterView, isFullyReplicated } from "../server/cluster_view.ts";
import type { EmbeddedServer } from "../server/supervisor.ts";
import {
  enforceReplicaCounts,
  reassignReplicas,
  removeReplica,
  resetVoters,
  resumeAllStreams,
} from "./replica_count.ts";
import { deliverClusterSecret } from "./candidates.ts";
import { findDisplacedBroker, findSpares } from "./placement.ts";
import {
  type BrokerCandidate,
  type BrokerTopology,
  type ClusterPlan,
  type ClusterPlanStore,
  compareDurability,
  endReplacement,
  findSurvivor,
  updateTopology,
} from "../server/cluster_topology.ts";
import { measureDirectorySize } from "./disk_space_check.ts";
import { CLUSTER_SIZE, computeReplicaCount } from "../../nats/replica_count.ts";
import { isPaused } from "../../nats/stream_pause.ts";

const CHECK_INTERVAL_MS = 3_000;
/** A leaving node has only its stop timeout. */
export const LEAVING_CHECK_INTERVAL_MS = 500;
/** The time limit for delivering the cluster secret. A later check tries again. */
const DELIVERY_TIMEOUT_MS = 30_000;
/** How often the streams' replica counts are checked. */
const REPLICA_CHECK_INTERVAL_MS = 15_000;
/** The interval after a check that found nothing to correct. Each check makes every broker send a report. */
const IDLE_REPLICA_CHECK_INTERVAL_MS = 60_000;
/** How long a shrink's survivor may be silent before its paused streams are resumed. It may only be overloaded. */
const SURVIVOR_TIMEOUT_MS = 10_000;

export interface BrokerReplacerOptions {
  readonly server: EmbeddedServer;
  readonly plans: ClusterPlanStore;
  /** How long a broker may be offline before it is replaced. */
  readonly replaceAfterMs: number;
  readonly signal: AbortSignal;
}

export class BrokerReplacer {
  readonly #inspector: ClusterInspector;
  /** The `performance.now()` time at which each broker was first seen offline, by server name. */
  readonly #offlineSince = new Map<string, number>();
  #nextCheck = 0;
  /** The last logged vacancy: the name of the broker to replace, or the target size. */
  #loggedVacancy = "";
  #nextReplicaCheck = 0;
  /** The `performance.now()` time at which the broker that would survive a shrink was last seen. */
  #survivorLastSeen = performance.now();
  #nextResume = 0;
  /** The last logged streams that prevent the removal of a broker. */
  #loggedBlockers = "";

  constructor(private readonly options: BrokerReplacerOptions, private readonly log: Log) {
    this.#inspector = new ClusterInspector(options.server);
  }

  /** Performs at most one membership change. Does nothing unless this broker is the metadata leader. */
  async reconcile(topology: BrokerTopology, registry: Registry): Promise<void> {
    const now = performance.now();
    const [leaver] = topology.leaving ?? [];
    if (now < this.#nextCheck && leaver === undefined) return;
    this.#nextCheck = now + CHECK_INTERVAL_MS;
    const view = await this.#fetchViewAsLeader(topology);
    const isLeader = view !== undefined && view.leader === view.self;
    const survivor = topology.servers[findSurvivor(topology)!.key] ?? "";
    if (!isLeader || view.running.includes(survivor)) this.#survivorLastSeen = now;
    if (!isLeader) return this.#offlineSince.clear();
    await this.#resumePausedStreams(now);
    if (topology.single) return await this.#cancelAbandonedShrink(now, registry);
    const offline = view.peers.filter((name) => !view.running.includes(name));
    for (const name of this.#offlineSince.keys()) if (!offline.includes(name)) this.#offlineSince.delete(name);
    for (const name of offline) this.#offlineSince.set(name, this.#offlineSince.get(name) ?? now);
    const online = view.peers.filter((name) => view.running.includes(name));
    const replicas = getTargetReplicas(topology);
    if (leaver !== undefined) await this.#endFinishedTurn(leaver, view, topology, registry);
    if (online.length >= replicas) await this.#checkReplicaCounts(now, replicas);
    if (offline.length === 0 && online.length === replicas) await this.#removeExtraVoters(replicas);
    // Finish an interrupted removal first. Dropping further brokers from the plan could stop a majority of them.
    const dropped = view.peers.find((name) => isDroppedFromPlan(name, topology));
    if (dropped !== undefined && online.filter((name) => name !== dropped).length >= replicas) {
      // A leader that was dropped is about to stop, and its successor removes it.
      if (dropped !== view.self && await this.#canRemove(dropped, replicas)) await this.#removeBroker(dropped);
      return;
    }
    const leaving = (topology.leaving ?? []).map((key) => topology.servers[key]);
    const isOverdue = (name: string) => now - this.#offlineSince.get(name)! >= this.options.replaceAfterMs;
    // A leaving node cannot wait for an offline broker, without which it must not stop its own.
    const lost = offline.find((name) => leaving.includes(name)) ??
      offline.find((name) => leaver !== undefined || isOverdue(name)) ?? await findDisplacedBroker(topology, view);
    // The successors of all leaving nodes start together, because those share one stop timeout.
    const staying = online.filter((name) => !leaving.includes(name)).length;
    const successors = Math.min(online.length, topology.size) - staying;
    if (lost !== undefined && online.length >= topology.size) await this.#removeOfflineBroker(lost, topology, registry);
    else if (lost !== undefined || successors > 0 || view.peers.length < topology.size) {
      const found = await this.#recruitBrokers(Math.max(1, successors), view, topology, registry);
      if (!found && successors <= 0) this.#logVacancy(lost, view, topology);
    } else if (offline.length === 0 && leaver === undefined && online.length > topology.size) {
      await this.#removeSurplusBroker(view, topology, registry);
    }
  }

  async close(): Promise<void> {
    await this.#inspector.close();
  }

  /** Returns undefined on other brokers. The leader queries them only if the membership may have to change. */
  async #fetchViewAsLeader({ size }: BrokerTopology): Promise<ClusterView | undefined> {
    const local = await this.#inspector.fetchLocalView(false);
    if (local.leader !== local.self) return undefined;
    const isComplete = local.peers.length === size && local.running.length === size;
    return isComplete ? local : await this.#inspector.fetchView(false);
  }

  /** Lets a leaving node go once its broker is removed and the others have all replicas. */
  async #endFinishedTurn(
    key: string,
    { peers, running }: ClusterView,
    topology: BrokerTopology,
    registry: Registry,
  ): Promise<void> {
    const server = topology.servers[key] ?? "";
    const isRemoved = !peers.includes(server) && peers.every((name) => running.includes(name));
    if (!isRemoved || peers.length < getTargetReplicas(topology)) return;
    this.#nextReplicaCheck = Math.min(this.#nextReplicaCheck, performance.now() + CHECK_INTERVAL_MS);
    const isReplicated = isFullyReplicated(await this.#inspector.fetchSettledView(), getTargetReplicas(topology));
    if (isReplicated && !await this.#inspector.hasExtraVoters(peers.length)) await endReplacement(registry, key);
  }

  /**
   * A removed broker that starts again rejoins its streams' Raft groups before its node learns of the removal. It then
   * counts towards their quorum for good, so that they would not survive the loss of another broker.
   */
  async #removeExtraVoters(replicas: number): Promise<void> {
    if (!await this.#inspector.hasExtraVoters(replicas)) return;
    this.log.info("taking a removed broker out of the streams' quorum");
    await resetVoters(this.options.server);
  }

  /** No broker is replaced during a shrink, so the request must not outlast the node that would carry it out. */
  async #cancelAbandonedShrink(now: number, registry: Registry): Promise<void> {
    if (now - this.#survivorLastSeen < Math.max(SURVIVOR_TIMEOUT_MS, this.options.replaceAfterMs)) return;
    await updateTopology(
      registry,
      (topology) => ({ ...topology, single: false, survivor: undefined, regrows: undefined }),
    );
    this.log.warn("shrink canceled, because the node that was to keep its broker is offline");
  }

  /** Resumes streams that were paused for a shrink, if its survivor appears to have died. */
  async #resumePausedStreams(now: number): Promise<void> {
    if (now - this.#survivorLastSeen < SURVIVOR_TIMEOUT_MS || now < this.#nextResume) return;
    this.#nextResume = now + REPLICA_CHECK_INTERVAL_MS;
    await resumeAllStreams(this.options.server);
  }

  /** Restores the streams' replicas. A removal can lose one, and an existing stream may never have had them. */
  async #checkReplicaCounts(now: number, replicas: number): Promise<void> {
    if (now < this.#nextReplicaCheck) return;
    this.#nextReplicaCheck = now + REPLICA_CHECK_INTERVAL_MS;
    const view = await this.#inspector.fetchView(true);
    const isSettled = await this.#removeOrphanedReplicas(view);
    // Enforcing needs a new connection, and signing its login costs more than all other idle work.
    const configs = await this.#inspector.fetchStreamConfigs();
    if (configs.every((config) => config.num_replicas === replicas && !isPaused(config))) {
      if (isSettled && await this.#fillVacancies(view, replicas)) {
        this.#nextReplicaCheck = now + IDLE_REPLICA_CHECK_INTERVAL_MS;
      }
      return;
    }
    const underReplicated = await enforceReplicaCounts(this.options.server, replicas);
    if (underReplicated.length > 0) {
      this.log.debug("replicating streams to other brokers", { streams: underReplicated.join(", ") });
    }
  }

  /**
   * Removes the replicas that are still assigned to a removed broker, because they count towards their stream's quorum.
   * nats-server leaves them behind if the metadata leader changes during the removal.
   * @returns true if there are known to be none
   */
  async #removeOrphanedReplicas({ leader, self, peers, running, streams }: ClusterView): Promise<boolean> {
    // An offline broker may be listed under a placeholder name, and a new leader does not list its peers at first.
    if (leader !== self || peers.length < CLUSTER_SIZE || peers.some((name) => !running.includes(name))) return false;
    const orphans = streams.flatMap(({ name: stream, replicas }) =>
      Object.keys(replicas).filter((name) => !peers.includes(name)).map((broker) => ({ stream, broker }))
    );
    for (const { stream, broker } of orphans) await removeReplica(this.options.server, stream, broker);
    return orphans.length === 0;
  }

  /**
   * nats-server leaves a replica unassigned if it removes a broker before it has the statistics of the replacement.
   * @returns true if no stream lacks a replica
   */
  async #fillVacancies({ streams }: ClusterView, replicas: number): Promise<boolean> {
    const short = streams.filter((stream) => Object.keys(stream.replicas).length < replicas);
    if (short.length === 0) return true;
    const positions = await this.#inspector.fetchPositions();
    for (const { name } of short) {
      // A leader does not list a new replica at once, and reassigning that one would make it start over.
      if (positions.filter(({ stream }) => stream === name).length >= replicas) continue;
      this.log.info("restoring a missing replica", { stream: name });
      await reassignReplicas(this.options.server, name, replicas);
    }
    return false;
  }

  /** Returns true if the other brokers hold this broker's data. */
  async #canRemove(name: string, replicas: number): Promise<boolean> {
    const blockers = (await enforceReplicaCounts(this.options.server, replicas, name)).join(", ");
    if (blockers !== "" && blockers !== this.#loggedBlockers) {
      this.log.warn("cannot remove a broker yet; other brokers lack its data", { broker: name, streams: blockers });
    }
    this.#loggedBlockers = blockers;
    return blockers === "";
  }

  async #removeBroker(name: string): Promise<void> {
    // The removal may take effect even if its response is lost.
    this.#nextReplicaCheck = 0;
    await this.#inspector.removeBroker(name);
  }

  /** Removes an offline broker once the other brokers hold its data. nats-server then reassigns its replicas. */
  async #removeOfflineBroker(lost: string, topology: BrokerTopology, registry: Registry): Promise<void> {
    if (!await this.#canRemove(lost, getTargetReplicas(topology))) return;
    await this.#removeBroker(lost);
    const [seed, ...others] = topology.cluster!.members;
    const removed = others.find(({ key }) => topology.servers[key] === lost);
    this.log.info("offline broker replaced and removed from the cluster", {
      away: removed?.name ?? (topology.servers[seed!.key] === lost ? seed!.name : lost),
    });
    // The seed stays in the plan, because clients may depend on its address. It rejoins as an additional broker.
    if (removed === undefined) return;
    await removeFromPlan(registry, removed);
  }

  /** Removes one broker from a cluster that exceeds its target size. Its node then stops it. */
  async #removeSurplusBroker(
    { running, self }: ClusterView,
    topology: BrokerTopology,
    registry: Registry,
  ): Promise<void> {
    const getServerName = ({ key }: BrokerCandidate) => topology.servers[key] ?? "";
    const [, ...others] = topology.cluster!.members;
    const surplus = others.toSorted(compareDurability).findLast((member) =>
      getServerName(member) !== self && running.includes(getServerName(member))
    );
    if (surplus === undefined || !await this.#canRemove(getServerName(surplus), topology.size)) return;
    this.log.info("cluster exceeds its target size; removing a broker", {
      node: surplus.name,
    });
    await removeFromPlan(registry, surplus);
    // Remove the broker while it is running, because four brokers need a quorum of three, whereas three need two.
    await this.#removeBroker(getServerName(surplus));
  }

  /** Adds up to `count` candidates to the plan and sends them the cluster secret. Returns false if there are none. */
  async #recruitBrokers(
    count: number,
    view: ClusterView,
    topology: BrokerTopology,
    registry: Registry,
  ): Promise<boolean> {
    const { plans, signal } = this.options;
    const plan = topology.cluster!;
    const spares = await findSpares(topology, view, count);
    await Promise.all(spares.map(async (candidate) => {
      if (!plan.members.some(({ key }) => key === candidate.key)) {
        const isOffline = view.peers.some((name) => !view.running.includes(name));
        this.log.info(isOffline ? "replacing an offline broker" : "adding a broker to the cluster", {
          node: candidate.name,
        });
        const bytes = await measureDirectorySize(getBrokerFiles(plans.path).store);
        if (!await addToPlan(registry, candidate, bytes)) return;
        this.#nextReplicaCheck = 0;
      }
      const deadline = AbortSignal.any([signal, AbortSignal.timeout(DELIVERY_TIMEOUT_MS)]);
      await deliverClusterSecret(candidate, plans.secret(plan)!, deadline);
    }));
    return spares.length > 0;
  }

  /** @param lost the offline broker to replace, or undefined if the cluster is growing */
  #logVacancy(lost: string | undefined, { peers }: ClusterView, topology: BrokerTopology): void {
    const vacancy = lost ?? String(topology.size);
    if (vacancy === this.#loggedVacancy) return;
    this.#loggedVacancy = vacancy;
    if (lost === undefined) {
      this.log.warn("cluster is below its target size and no other node can run a broker; invite another node", {
        brokers: peers.length,
        wanted: topology.size,
      });
      return;
    }
    const offline = topology.cluster!.members.find(({ key }) => topology.servers[key] === lost)?.name ?? lost;
    // With a short --replace-after, it may only be restarting. Every node warns of a broker that stays offline.
    this.log.info("waiting for the offline broker, or for an invited node to replace it", { away: offline });
  }
}

/** Returns false if the candidate has withdrawn meanwhile, because it is leaving. */
async function addToPlan(registry: Registry, candidate: BrokerCandidate, bytes: number): Promise<boolean> {
  const isCandidate = ({ key }: BrokerCandidate) => key === candidate.key;
  const stored = await updateTopology(registry, (topology) => {
    const { cluster, offers } = topology;
    if (cluster === undefined || cluster.members.some(isCandidate) || !offers.some(isCandidate)) return topology;
    return { ...topology, cluster: { ...cluster, members: [...cluster.members, candidate], bytes } };
  });
  return stored.cluster?.members.some(isCandidate) === true;
}

/** Removes a node from the plan, which tells the node to stop its broker. */
async function removeFromPlan(registry: Registry, { key }: BrokerCandidate): Promise<void> {
  await updatePlan(registry, (cluster) => {
    return { ...cluster, members: cluster.members.filter((member) => member.key !== key) };
  });
}

/** Returns true if the broker's node was removed from the plan. Such a broker stops and does not return. */
function isDroppedFromPlan(name: string, { cluster, servers }: BrokerTopology): boolean {
  const [key] = Object.entries(servers).find(([, server]) => server === name) ?? [];
  return key !== undefined && !cluster!.members.some((member) => member.key === key);
}

function getTargetReplicas({ cluster, size }: BrokerTopology): number {
  return computeReplicaCount(cluster!.members.length, size);
}

async function updatePlan(registry: Registry, change: (cluster: ClusterPlan) => ClusterPlan): Promise<void> {
  await updateTopology(registry, (topology) => {
    return topology.cluster === undefined ? topology : { ...topology, cluster: change(topology.cluster) };
  });
}
