/**
 * Keeps a node's broker and its list of gateways in line with the topology in the registry. An invited node registers
 * as a candidate, and every node runs a broker while the cluster plan includes it.
 */
import { setTimeout as sleep } from "node:timers/promises";
import { sleepUnlessAborted } from "../../core/async.ts";
import { Notifier, runTask } from "../../core/task_runner.ts";
import type { Registry } from "../../core/broker_interface.ts";
import { errorMessage, EXIT, MarmotError } from "../../core/errors.ts";
import type { Log } from "../../core/runtime_interface.ts";
import type { NatsBroker } from "../../nats/jetstream_broker.ts";
import { systemClock, systemRuntime } from "../../runtime/system_runtime.ts";
import { GatewayStore } from "../gateway/store.ts";
import { readMemberKeys } from "../server/authorized_keys.ts";
import {
  type BrokerCandidate,
  BROKERS_KEY,
  type BrokerTopology,
  type ClusterPlan,
  ClusterPlanStore,
  endReplacement,
  parseTopology,
  publishMemberReport,
  readTopology,
  updateTopology,
  withdrawCandidate,
} from "../server/cluster_topology.ts";
import { ClusterInspector } from "../server/cluster_view.ts";
import type { EmbeddedServer, ServerOptions } from "../server/supervisor.ts";
import { BrokerSelector } from "./broker_selector.ts";
import { findReachableAddresses, queryOtherMembers } from "./candidates.ts";
import type { LocalBroker } from "./local_broker.ts";
import { BrokerReplacer, LEAVING_CHECK_INTERVAL_MS } from "./replace_server.ts";
import { ClusterSeed, finishMigration } from "./seed.ts";
import { listOtherGateways, predatesCluster, staleDirectoryError } from "./seed_rejoin.ts";
import { isShrinkingTo, shrinkCluster } from "./shrink.ts";
import { ACCESS_KEY } from "../gateway/access_registry.ts";
import { omitDeparted } from "../gateway/departed_keys.ts";
import { BrokerHandOver } from "./hand_over.ts";
import { StoreDivergence } from "./store_divergence.ts";
import type { BrokerIdentity } from "../gateway/address_exchange.ts";
import type { ShrinkableStreams } from "./disk_space_check.ts";
import { may } from "../../core/roles.ts";

/** Polling covers lost change notifications. */
const POLL_INTERVAL_MS = 5_000;
/** The node's whole shutdown must fit in two seconds. */
const CLOSE_TIMEOUT_MS = 300;
/** The minimum interval between checks whether the cluster has continued without this node's broker. */
const REMOVAL_CHECK_INTERVAL_MS = 10_000;
/** How long a switch of brokers tries only its target. */
const SWITCH_TIMEOUT_MS = 5_000;

export interface BrokerPeerOptions extends BrokerIdentity, ShrinkableStreams, Pick<ServerOptions, "program"> {
  /** Whether this node is willing to run a broker. */
  readonly isCandidate: boolean;
  /** How long a broker may be offline before it is replaced. */
  readonly replaceAfterMs: number;
  /** Reads the topology through other gateways. Rejects if none of them responds. */
  fetchTopology(addresses: readonly string[]): Promise<BrokerTopology | undefined>;
  /** Returns the gateway addresses in an invited node's membership, nearest first. */
  readGateways(): readonly string[];
  /** @param current the HOST:PORT of the node's current connection */
  saveGateways(gateways: KnownGateways, current: string): void;
  /** Called if the cluster has continued without this node and no longer accepts its key. */
  onSuperseded(error: MarmotError): void;
}

export interface KnownGateways {
  /** The nodes that run the cluster's brokers, starting with the seed. */
  readonly running?: readonly BrokerCandidate[];
  /** The candidates that may run a broker later. */
  readonly offered?: readonly BrokerCandidate[];
}

export class BrokerPeer {
  readonly #shutdown = new AbortController();
  readonly #changes = new Notifier();
  readonly #plans: ClusterPlanStore;
  readonly #divergence: StoreDivergence;
  #running: Promise<void> | undefined;
  #connection: NatsBroker | undefined;
  #seed: ClusterSeed | undefined;
  #replacer: BrokerReplacer | undefined;
  #selector: BrokerSelector | undefined;
  /** The only addresses to try during a switch of brokers. */
  #switchTargets: readonly string[] | undefined;
  /** The last logged reason that the broker failed to start. */
  #lastFailure = "";
  #nextRemovalCheck = 0;
  /** The most recently stored gateways, serialized for comparison. */
  #savedGateways = "";
  /** A leaving node is no candidate, and one that is "relieved" has stopped its broker for good. */
  #state: "staying" | "leaving" | "relieved" = "staying";
  #seedGoal: "grow" | "keep" | "move" = "grow";

  constructor(
    private readonly local: LocalBroker,
    private readonly options: BrokerPeerOptions,
    private readonly log: Log,
  ) {
    this.#plans = new ClusterPlanStore(options.folder);
    this.#divergence = new StoreDivergence(this.#plans, options.keyFile, log);
    local.changes.subscribe(() => this.#updateServers());
    local.quorumStatus.subscribe((reason) => {
      if (reason === undefined) this.#changes.notify();
      else void this.#divergence.noteLatestMessages();
    });
  }

  /**
   * Starts this node's broker, if it has one. Call this before connecting, because the quorum may depend on it. If a
   * clustered broker fails to start, it is retried later and the node uses the other brokers.
   */
  async start(): Promise<void> {
    const { local, options: { folder, key, isCandidate } } = this;
    if (local.server !== undefined) return;
    if (local.isStandalone) return await local.start();
    const plan = this.#plans.read();
    if (local.isSeed && plan !== undefined && !this.#isMember(plan)) {
      throw staleDirectoryError(folder, "a node with a broker", "this node left the cluster");
    }
    if (plan?.ready === true) {
      const { reachable, successor } = await queryOtherMembers(plan, key, (member) => local.locate(member));
      if (successor !== undefined) return await this.#leaveCluster([successor]);
      await this.#divergence.noteLatestMessages();
      // Fewer members cannot respond until this broker completes their quorum.
      if (2 * reachable.size > plan.members.length) await this.#discardStoreIfDiverged();
    }
    const runsBroker = plan !== undefined && this.#shouldRunBroker(plan);
    this.#requireAccess();
    if (runsBroker) await this.#startBroker(plan);
    // The start has copied the revocations of the other gateways.
    this.#requireAccess();
    // A seed that has moved announces its addresses through a candidate's gateway.
    if (runsBroker || (isCandidate && new GatewayStore(folder).settings() !== undefined)) {
      await local.openGateway().catch((error) => this.#logFailure(error));
    }
  }

  /** Starts following the topology in the registry. A later call replaces the connection. */
  follow(connection: NatsBroker): void {
    [this.#connection, this.#savedGateways] = [connection, ""];
    this.#updateServers();
    const keys = connection.registry.isDevice ? [BROKERS_KEY] : [BROKERS_KEY, ACCESS_KEY];
    for (const key of keys) key.watch(connection.registry, () => this.#changes.notify());
    // A new connection may lead to a different broker, so check the topology immediately.
    connection.onConnection(() => this.#changes.notify());
    this.#running ??= runTask({
      name: "reconcile the broker cluster's topology",
      wakeOn: [this.#changes.subscribe, this.local.changes.subscribe],
      intervalMs: POLL_INTERVAL_MS,
      run: () =>
        this.#reconcile(this.#connection!).catch(async (error) => {
          await this.#retireIfRemoved();
          throw error;
        }),
    }, { runtime: systemRuntime(this.log), signal: this.#shutdown.signal });
  }

  /** Why the broker that this node should run has failed to start. */
  get startFailure(): string | undefined {
    const plan = this.#lastFailure && this.local.server === undefined ? this.#plans.read() : undefined;
    return plan?.ready && this.#shouldRunBroker(plan) ? this.#lastFailure : undefined;
  }

  /** The HOST:PORT of this node's broker while it serves clients. */
  get ownAddress(): string | undefined {
    const { server, isSeed } = this.local;
    return server !== undefined && (isSeed || this.#plans.read()?.ready)
      ? new URL(server.url).host.toLowerCase()
      : undefined;
  }

  /** Returns the addresses of the other nodes' gateways, nearest first. */
  listGateways(): string[] {
    const { local } = this;
    if (local.isStandalone) return [];
    const known = local.isSeed ? this.#others.flatMap((other) => local.locate(other)) : this.options.readGateways();
    // If the broker hangs, each address of its gateway would delay the failover by a timeout.
    const own = this.ownAddress === undefined ? [] : local.describe().addresses;
    return [...new Set(known)].filter((address) => !own.includes(address));
  }

  /** Withdraws this node as a candidate, and has another node take over its broker. Rejects with the reason if none can. */
  async handOver(signal: AbortSignal): Promise<void> {
    const [{ local, options: { key } }, { registry }] = [this, this.#connection!];
    this.#state = "leaving";
    this.#seedGoal = "keep";
    const moveOnlyBroker = () => {
      if (this.#seedGoal === "move") return;
      this.#seedGoal = "move";
      this.#changes.notify();
    };
    const stopBroker = () => this.#relieve();
    await new BrokerHandOver({ registry, key, signal, local, moveOnlyBroker, stopBroker }).run();
  }

  async #relieve(): Promise<void> {
    this.#state = "relieved";
    if (this.local.server !== undefined) {
      this.log.info("leaving the cluster", { step: "handing its streams to the other brokers" });
    }
    await this.#stopMaintenance();
    await this.local.stop();
    this.local.quorumStatus.update(undefined);
    this.#changes.notify();
  }

  async close(): Promise<void> {
    this.#shutdown.abort(new Error("the node is stopping"));
    await Promise.race([this.#running, sleep(CLOSE_TIMEOUT_MS)]);
    await this.#stopMaintenance();
  }

  get #others(): BrokerCandidate[] {
    return this.#plans.read()?.members.filter(({ key }) => key !== this.options.key) ?? [];
  }

  #updateServers(): void {
    if (this.#connection === undefined || this.#shutdown.signal.aborted) return;
    const servers = this.#switchTargets ?? [this.ownAddress ?? [], this.listGateways()].flat();
    if (servers.length > 0) this.#connection.setServers(servers);
  }

  #createSelector(server: EmbeddedServer): BrokerSelector {
    return new BrokerSelector({
      inspector: new ClusterInspector(server),
      clock: systemClock,
      ownAddress: () => this.ownAddress,
      currentAddress: () => this.#connection!.address(),
      findOtherGateways: async () => (await Promise.all(this.#others.map(findReachableAddresses))).flat(),
      switchTo: (addresses) => this.#switchTo(addresses),
    }, this.log);
  }

  async #switchTo(addresses: readonly string[]): Promise<void> {
    this.#switchTargets = addresses;
    try {
      this.#updateServers();
      await this.#connection!.reconnect();
      await sleepUnlessAborted(systemClock, SWITCH_TIMEOUT_MS, this.#shutdown.signal);
    } finally {
      this.#switchTargets = undefined;
      this.#updateServers();
    }
  }

  /** Brings this node's candidacy, gateway list and broker into line with the topology in the registry. */
  async #reconcile({ registry, address }: NatsBroker): Promise<number | void> {
    const { local } = this;
    if (local.isStandalone) {
      this.#seed ??= new ClusterSeed(local, { ...this.options, signal: this.#shutdown.signal }, this.log);
      return await this.#seed.reconcile(registry, this.#seedGoal);
    }
    this.#requireAccess();
    if (local.server !== undefined && !local.quorumStatus.isLost && await this.#discardStoreIfDiverged()) {
      await this.#startBroker(this.#plans.read()!);
    }
    // A broker without a quorum may have been removed, which is checked when the registry proves unreachable.
    let stored = await (local.quorumStatus.isLost ? BROKERS_KEY.get(registry) : BROKERS_KEY.getWatched(registry));
    const localPlan = this.#plans.read();
    if (local.isSeed && stored?.cluster?.ready !== true) stored = await this.#publishPlan(localPlan!, registry);
    // The entry is only ever updated, never deleted, so its absence does not mean that the plan was canceled.
    if (stored === undefined && localPlan !== undefined) return;
    const topology = stored ?? parseTopology(undefined);
    if (localPlan?.ready === true && predatesCluster(localPlan, topology)) {
      // The seed was restored to an earlier state, and still serves its old broker.
      const message = "broker has state from before the cluster was created; switching to another broker";
      this.log.warn(message, { address: address() });
      return await this.#switchTo(listOtherGateways(localPlan, address()));
    }
    if (this.#state === "relieved") {
      if (topology.cluster?.ready) this.#saveGateways({ running: topology.cluster.members });
      // The gateway may have admitted a node just before the broker stopped.
      return void await this.#publishReport(registry);
    }
    if (this.#state === "staying") {
      if (topology.leaving?.includes(this.options.key)) await endReplacement(registry, this.options.key);
      if (!local.isSeed) await this.#updateCandidacy(topology, registry);
    }
    if (localPlan?.ready === true && this.#isRemoved(localPlan, topology)) {
      return await this.#retire(localPlan, topology);
    }
    const { cluster, offers, over, host = over?.by } = topology;
    // Store the candidates too, so that this node can find a cluster that forms while it is offline.
    this.#saveGateways(
      cluster?.ready === true
        ? { running: cluster.members }
        : { running: host === undefined ? [] : [host], offered: offers },
    );
    await this.#applyPlan(cluster);
    if (cluster?.ready !== true) return;
    await this.#acknowledgePlan(topology, registry);
    if (local.server === undefined) return;
    await this.#maintainCluster(local.server, registry);
    const hasSpare = cluster.members.length > topology.size ||
      topology.leaving?.some((key) => !this.#isMember(cluster, key));
    if (topology.leaving?.length && hasSpare) return LEAVING_CHECK_INTERVAL_MS;
  }

  /** @throws MarmotError (refused) on a forgotten seed, which would otherwise take its rejections for an outage */
  #requireAccess(): void {
    const { folder, key } = this.options;
    if (!this.local.isSeed || !new GatewayStore(folder).revocations().includes(key)) return;
    const error = new MarmotError(
      "Cannot run this node: `marmot forget` revoked its key. To join again and publish its pending changes, run " +
        "`marmot invite DATABASE` on another node, and start this one with --join.",
      EXIT.refused,
    );
    this.options.onSuperseded(error);
    throw error;
  }

  /** Publishes the seed's ready plan after the migration, or after the registry was lost. */
  async #publishPlan(plan: ClusterPlan, registry: Registry): Promise<BrokerTopology> {
    const topology = await readTopology(registry);
    const isOwn = topology.cluster === undefined ? topology.over === undefined : topology.cluster.id === plan.id;
    if (!isOwn || topology.cluster?.ready === true) return topology;
    // Without the seed's report, the next member's report would remove the nodes that the seed has admitted.
    return await this.#publishReport(
      registry,
      (before) => before.cluster?.ready ? before : { ...before, cluster: plan },
    );
  }

  async #publishReport(
    registry: Registry,
    prepare?: (topology: BrokerTopology) => BrokerTopology,
  ): Promise<BrokerTopology> {
    // The gateway may not have removed these members yet.
    const { left = [] } = await ACCESS_KEY.getWatched(registry);
    const admitted = readMemberKeys(this.options.folder).filter((key) => !left.includes(key));
    return await publishMemberReport(
      registry,
      { ...this.local.describe(), admitted, server: this.local.server?.name },
      prepare,
    );
  }

  /** Returns true if the cluster has continued without this node's broker. */
  #isRemoved(localPlan: ClusterPlan, { cluster, single, over }: BrokerTopology): boolean {
    if (over?.ids.includes(localPlan.id)) return true;
    if (cluster === undefined) return single;
    // A different ID means that the cluster shrank and a new one was planned without this node noticing.
    return cluster.id !== localPlan.id || (cluster.ready && !this.#isMember(cluster));
  }

  /** Asks the other gateways whether this broker was removed, because the node's connection cannot read the registry. */
  async #retireIfRemoved(): Promise<void> {
    const localPlan = this.#plans.read();
    if (localPlan?.ready !== true || performance.now() < this.#nextRemovalCheck || this.#shutdown.signal.aborted) {
      return;
    }
    // The other gateways may be unreachable too, or no longer accept this node.
    const topology = await this.options.fetchTopology(this.#others.flatMap(({ addresses }) => addresses))
      .catch((error) => void this.log.debug("cannot query the other brokers", { error: errorMessage(error) }));
    this.#nextRemovalCheck = performance.now() + REMOVAL_CHECK_INTERVAL_MS;
    if (topology === undefined) await this.#leaveIfTakenOver(localPlan);
    else if (this.#isRemoved(localPlan, topology)) await this.#retire(localPlan, topology);
  }

  async #leaveIfTakenOver(plan: ClusterPlan): Promise<void> {
    const { successor } = await queryOtherMembers(plan, this.options.key, (member) => this.local.locate(member));
    if (successor !== undefined) await this.#leaveCluster([successor]);
  }

  /** Returns true if it has stopped the broker and set its store aside. */
  async #discardStoreIfDiverged(): Promise<boolean> {
    const stream = await this.#divergence.findDivergedStream(() =>
      this.#others.flatMap((other) => this.local.locate(other))
    );
    if (stream === undefined || this.#shutdown.signal.aborted) return false;
    await this.#stopMaintenance();
    await this.local.stop();
    await this.#divergence.setStoreAside(stream);
    return true;
  }

  #isMember(plan: ClusterPlan, key = this.options.key): boolean {
    return plan.members.some((member) => member.key === key);
  }

  /** Returns true if this node should run a broker. A member of a ready cluster holds replicas and cannot opt out. */
  #shouldRunBroker({ ready }: ClusterPlan): boolean {
    return ready || this.options.isCandidate;
  }

  /** Publishes this node's member report and carries out a shrink or the replacement of a broker. */
  async #maintainCluster(server: EmbeddedServer, registry: Registry): Promise<void> {
    const options = { ...this.options, server, registry, plans: this.#plans, signal: this.#shutdown.signal };
    options.signal.throwIfAborted();
    this.#selector ??= this.#createSelector(server);
    const replacer = this.#replacer ??= new BrokerReplacer(options, this.log);
    const access = await ACCESS_KEY.getWatched(registry);
    const topology = await this.#publishReport(registry, (before) => omitDeparted(before, access));
    if (!isShrinkingTo(options.key, topology)) {
      if (this.local.isSeed) await finishMigration(options.folder, topology, server, this.log);
      await replacer.reconcile(topology, registry);
    } else if (await shrinkCluster(options, this.log)) {
      this.#seed = undefined;
      await this.#stopMaintenance();
      await this.local.restartAsSeed();
      // The node may have been using a broker that has not learned of the shrink.
      if (this.#connection!.address() !== this.ownAddress) await this.#connection!.reconnect();
      this.log.info("cluster shrunk; this node now runs the only broker");
    }
  }

  async #updateCandidacy({ offers }: BrokerTopology, registry: Registry): Promise<void> {
    const { key, folder, isCandidate } = this.options;
    const offer = offers.find((candidate) => candidate.key === key);
    if (!isCandidate) return offer && await withdrawCandidate(registry, key);
    await this.local.openGateway();
    const self = this.local.describe();
    if (JSON.stringify(offer) === JSON.stringify(self)) return;
    await this.local.waitForGateway();
    await updateTopology(registry, (topology) => {
      if (this.#state !== "staying") return topology;
      return { ...topology, offers: [...topology.offers.filter((candidate) => candidate.key !== key), self] };
    });
    const listen = new GatewayStore(folder).settings()?.listen.port;
    this.log.info("registered as a candidate for the three-broker cluster", { listen });
  }

  /** Stores the plan and starts the broker if the plan includes this node. */
  async #applyPlan(plan: ClusterPlan | undefined): Promise<void> {
    const localPlan = this.#plans.read();
    const isMember = plan !== undefined && this.#isMember(plan) && this.#shouldRunBroker(plan);
    if (localPlan?.ready === false && (!isMember || localPlan.id !== plan.id)) {
      // The previous plan was abandoned.
      await this.local.stop();
      this.#plans.clear();
    }
    if (!isMember || (localPlan?.ready === true && !plan.ready)) return;
    if (JSON.stringify(this.#plans.read()) !== JSON.stringify(plan)) {
      this.#plans.write(plan);
      this.#updateServers();
      await this.local.server?.reload();
    }
    if (this.local.server === undefined) await this.#startBroker(plan);
  }

  /** Retires this node's broker after it was replaced or the cluster was reduced to one broker. */
  async #retire(localPlan: ClusterPlan, topology: BrokerTopology): Promise<void> {
    const first = topology.over === undefined ? localPlan.members.slice(0, 1) : [topology.over.by];
    // The broker that the node is using may have lost its quorum for good.
    await this.#acknowledgePlan(topology, this.#connection!.registry)
      .catch((error) => this.log.debug("cannot acknowledge the new plan", { error: errorMessage(error) }));
    await this.#leaveCluster(topology.cluster?.members ?? first);
  }

  /** @throws MarmotError (refused) on a seed that stays, which needs an invitation to continue as a client */
  async #leaveCluster(running: readonly BrokerCandidate[]): Promise<void> {
    this.#shutdown.signal.throwIfAborted();
    if (this.local.isSeed) {
      if (this.#state !== "staying") return await this.#relieve();
      const successor = running.find(({ key }) => key !== this.options.key)?.name ?? "another node";
      const error = staleDirectoryError(this.options.folder, successor, `${successor} took over the cluster`);
      this.options.onSuperseded(error);
      throw error;
    }
    this.#saveGateways({ running });
    await this.#stopMaintenance();
    await this.local.stop();
    this.#plans.retire();
    this.#divergence.forgetMessages();
    this.local.quorumStatus.update(undefined);
    this.log.info("this node's broker was removed from the cluster");
  }

  async #stopMaintenance(): Promise<void> {
    const [replacer, selector] = [this.#replacer, this.#selector];
    this.#replacer = this.#selector = this.#switchTargets = undefined;
    await Promise.all([replacer?.close(), selector?.close()]);
  }

  async #startBroker(plan: ClusterPlan): Promise<void> {
    if (this.#state === "relieved") return;
    // The secret has not been delivered yet.
    if (this.#plans.secret(plan) === undefined) return;
    await this.local.start().then(() => this.#lastFailure = "", (error) => this.#logFailure(error));
  }

  #logFailure(error: unknown): void {
    const reason = errorMessage(error);
    if (reason === this.#lastFailure || this.#shutdown.signal.aborted) return;
    this.log.warn("cannot start this node's cluster broker; retrying", { reason });
    this.#lastFailure = reason;
  }

  /** The seed has no membership to update. It finds the gateways in its plan. */
  #saveGateways(gateways: KnownGateways): void {
    const text = JSON.stringify(gateways);
    if (text === this.#savedGateways || this.local.isSeed) return;
    this.options.saveGateways(gateways, this.#connection?.address() ?? "");
    this.#savedGateways = text;
    this.#updateServers();
  }

  /** Records in the registry that this node knows all of the cluster's gateways. */
  async #acknowledgePlan({ cluster, informed }: BrokerTopology, registry: Registry): Promise<void> {
    const { key } = this.options;
    if (cluster === undefined || informed.includes(key) || !may(registry.restriction, "manage the cluster")) return;
    await updateTopology(
      registry,
      (topology) => ({ ...topology, informed: [...new Set([...topology.informed, key])] }),
    );
  }
}
