/**
 * Manages the broker role of a node that joined by invitation. The node registers as a candidate and runs a broker once
 * a cluster plan includes it. It remains a client of the cluster's gateways, including its own.
 */
import { setTimeout as sleep } from "node:timers/promises";
import type { Registry } from "../../core/broker_interface.ts";
import { type ClusterNotFormedError, errorMessage } from "../../core/errors.ts";
import type { Log } from "../../core/runtime_interface.ts";
import { Alarm, sleepUnlessAborted, sleepUntilWoken } from "../../core/async.ts";
import { alignDelay } from "../../core/ticks.ts";
import { addGatewayBypass } from "../../nats/gateway_bypass.ts";
import { systemClock } from "../../runtime/system_runtime.ts";
import type { GatewayEntry } from "../gateway/address_book.ts";
import { AddressExchange, type StoredMembership } from "../gateway/address_exchange.ts";
import { createGatewayCertificates } from "../gateway/certificate_authority.ts";
import { DEFAULT_GATEWAY_PORT } from "../gateway/protocol.ts";
import { Gateway } from "../gateway/server.ts";
import { type GatewaySettings, GatewayStore } from "../gateway/store.ts";
import { QuorumStatus } from "../server/cluster_monitor.ts";
import { ClusterInspector } from "../server/cluster_view.ts";
import { formatHostPort, type HostPort, toConnectableAddress } from "../server/server_config.ts";
import { findStablePort, probePort } from "../server/ports.ts";
import { ClusterBroker } from "./clustered_server.ts";
import { buildRejoinState, listOtherGateways, predatesCluster } from "./seed_rejoin.ts";
import {
  type BrokerCandidate,
  BROKERS_KEY,
  type BrokerTopology,
  type ClusterPlan,
  ClusterPlanStore,
  hashSecret,
  parseTopology,
  publishMemberReport,
  updateTopology,
  withdrawCandidate,
} from "../server/cluster_topology.ts";
import { BrokerSelector } from "./broker_selector.ts";
import { findReachableAddresses, findTakeoverNode } from "./candidates.ts";
import { BrokerReplacer } from "./replace_server.ts";
import { isShrinkingTo, shrinkCluster } from "./shrink.ts";

/** Polling covers lost change notifications. */
const POLL_INTERVAL_MS = 5_000;
const CLOSE_TIMEOUT_MS = 300;
/** The minimum interval between checks whether the cluster has continued without this node's broker. */
const REMOVAL_CHECK_INTERVAL_MS = 10_000;
/** How long to wait for the gateway to listen. A gateway that cannot listen logs the error and retries. */
const GATEWAY_OPEN_TIMEOUT_MS = 5_000;
/** How long a switch of brokers tries only its target. */
const SWITCH_TIMEOUT_MS = 5_000;

export interface BrokerPeerOptions {
  /** The absolute path of the data directory, `<database>-marmot`. */
  readonly folder: string;
  /** The host name and database path, for display. */
  readonly name: string;
  /** This node's public nkey. */
  readonly key: string;
  /** The file that contains the seed of that key. */
  readonly keyFile: string;
  /** Whether this node is willing to run a broker. */
  readonly isCandidate: boolean;
  /** The listen address of this node's gateway. */
  readonly listen: HostPort;
  /** The command-line flags for nodes that join through this gateway. */
  readonly flags: readonly string[];
  /** How long a broker may be offline before it is replaced. */
  readonly replaceAfterMs: number;
  /** The path of the nats-server binary (--nats-server). */
  readonly program?: string | undefined;
  /** Returns the addresses at which other machines can reach a listener. */
  addressesOf(listen: HostPort): string[];
  /** Reads the topology through other gateways. Rejects if none of them responds. */
  fetchTopology(gateways: readonly BrokerCandidate[]): Promise<BrokerTopology | undefined>;
  /**
   * Stores the cluster's gateways and returns their addresses, nearest first.
   * @param current the HOST:PORT of the node's current connection
   */
  saveGateways(gateways: KnownGateways, current: string): readonly string[];
  /** Stores the new addresses of a gateway and returns the addresses of all gateways. */
  saveMovedGateway(addresses: readonly string[]): readonly string[];
  readMembership(): StoredMembership | undefined;
  /**
   * Called once the cluster has shrunk to this node. The caller must close the peer and run a standalone broker.
   * @param gateway the local HOST:PORT of this node's gateway
   */
  onSoleMember(gateway: string): void;
}

export interface KnownGateways {
  /** The nodes that run the cluster's brokers, starting with the seed. */
  readonly running?: readonly BrokerCandidate[];
  /** The candidates that may run a broker later. */
  readonly offered?: readonly BrokerCandidate[];
}

/** The node's connection to the cluster. */
export interface PeerConnection {
  readonly registry: Registry;
  /** Returns the HOST:PORT of the current connection. */
  address(): string;
  /** Sets the addresses to use for reconnecting. */
  setServers(addresses: readonly string[]): void;
  reconnect(): Promise<void>;
  onConnection(listener: (connected: boolean) => void): () => void;
}

export class BrokerPeer {
  readonly quorumStatus = new QuorumStatus();
  readonly #shutdown = new AbortController();
  readonly #plans: ClusterPlanStore;
  readonly #gatewayStore: GatewayStore;
  readonly #exchange: AddressExchange;
  #running: Promise<void> | undefined;
  #connection: PeerConnection | undefined;
  #gateway: Gateway | undefined;
  #broker: ClusterBroker | undefined;
  #replacer: BrokerReplacer | undefined;
  #selector: BrokerSelector | undefined;
  readonly #changed = new Alarm();
  /** The last logged reason that the broker failed to start. */
  #lastFailure = "";
  #nextRemovalCheck = 0;
  /** The most recently stored gateways, serialized for comparison. */
  #savedGateways = "";
  /** The addresses of all known gateways. */
  #servers: readonly string[] = [];

  constructor(private readonly options: BrokerPeerOptions, private readonly log: Log) {
    this.#plans = new ClusterPlanStore(options.folder);
    this.#gatewayStore = new GatewayStore(options.folder);
    this.#exchange = new AddressExchange({
      ...options,
      listOwnAddresses: () => this.#gateway?.listen === undefined ? [] : options.addressesOf(this.#gateway.listen),
      onMove: (gateway) => this.#followMove(gateway),
    }, log);
    addGatewayBypass(
      (gateway) => gateway === this.#ownAddress ? this.#plans.ports().then(({ clients }) => clients) : undefined,
      this.#shutdown.signal,
    );
  }

  /**
   * Starts this node's broker if it has a plan. Call this before connecting, because the quorum may depend on this
   * broker. If the broker fails to start, it is retried later and the node uses the other brokers.
   */
  async start(): Promise<void> {
    if (this.#broker !== undefined) return;
    try {
      const plan = this.#plans.read();
      if (plan === undefined || !this.#shouldRunBroker(plan)) {
        // A seed that has moved announces its addresses through this gateway.
        if (this.options.isCandidate && this.#gatewayStore.settings() !== undefined) await this.#openGateway();
        return;
      }
      const locate = (member: BrokerCandidate) => this.#exchange.listAddresses(member);
      const takeoverNode = plan.ready ? await findTakeoverNode(plan, this.options.key, locate) : undefined;
      if (takeoverNode !== undefined) return await this.#leaveCluster([takeoverNode], undefined);
      // Start the broker first, because it may change the ports to which the gateway forwards.
      await this.#startBroker(plan).finally(() => this.#openGateway());
      await this.#waitForGateway();
    } catch (error) {
      this.#logFailure(error);
    }
  }

  /** Starts following the topology in the registry. A later call replaces the connection. */
  follow(connection: PeerConnection): void {
    [this.#connection, this.#savedGateways] = [connection, ""];
    BROKERS_KEY.watch(connection.registry, () => this.#changed.ring());
    // A new connection may lead to a different broker, so check the topology immediately.
    connection.onConnection((isConnected) => {
      this.#changed.ring();
      // The seed may have restarted with other addresses.
      if (isConnected) this.#exchange.announce();
    });
    this.#followRevocations();
    this.#running ??= this.#run();
  }

  #followMove({ addresses }: GatewayEntry): void {
    this.#setServers(this.options.saveMovedGateway(addresses));
    this.#broker?.refreshRoutes();
  }

  /** The local address of this node's gateway while it serves clients. An advertised one may lead through a router. */
  get #ownAddress(): string | undefined {
    const listen = this.#gateway?.listen;
    if (listen === undefined || this.#broker === undefined || this.#plans.read()?.ready !== true) return undefined;
    return formatHostPort(toConnectableAddress(listen));
  }

  #setServers(addresses: readonly string[]): void {
    this.#servers = addresses;
    const own = this.#ownAddress;
    this.#connection?.setServers(own === undefined ? addresses : [...new Set([own, ...addresses])]);
  }

  #createSelector({ server }: ClusterBroker): BrokerSelector {
    return new BrokerSelector({
      inspector: new ClusterInspector(server),
      clock: systemClock,
      ownAddress: () => this.#ownAddress,
      currentAddress: () => this.#connection!.address(),
      findOtherGateways: async () => {
        const others = this.#plans.read()?.members.filter(({ key }) => key !== this.options.key) ?? [];
        return (await Promise.all(others.map(findReachableAddresses))).flat();
      },
      switchTo: async (addresses) => {
        this.#connection!.setServers(addresses);
        try {
          await this.#connection!.reconnect();
          await sleepUnlessAborted(systemClock, SWITCH_TIMEOUT_MS, this.#shutdown.signal);
        } finally {
          this.#setServers(this.#servers);
        }
      },
    }, this.log);
  }

  #followRevocations(): void {
    if (this.#connection === undefined) return;
    const { key, name } = this.options;
    this.#gateway?.revocations.follow({ registry: this.#connection.registry, key, name, isSeed: false });
  }

  /** Returns an error that names the missing brokers if this node's broker is in a cluster without a quorum. */
  async getQuorumError(): Promise<ClusterNotFormedError | undefined> {
    if (this.#broker === undefined || this.#plans.read()?.ready !== true) return undefined;
    return await this.#broker.monitor.requireQuorum().then(() => undefined, (error) => error);
  }

  /** The HOST:PORT addresses of this node's gateway, as published to other nodes. */
  get addresses(): readonly string[] {
    const settings = this.#gatewayStore.settings();
    return settings === undefined ? [] : this.options.addressesOf(settings.listen);
  }

  /** The nats-server name of this node's broker, if it runs one. */
  get server(): string | undefined {
    return this.#broker?.server.name;
  }

  async close(): Promise<void> {
    this.#shutdown.abort();
    this.#exchange.close();
    await Promise.race([this.#running, sleep(CLOSE_TIMEOUT_MS)]);
    await this.#stopBroker();
    await this.#gateway?.close();
  }

  async #run(): Promise<void> {
    const { signal } = this.#shutdown;
    while (!signal.aborted) {
      const changed = this.#changed.next();
      try {
        await this.#reconcile(this.#connection!);
      } catch (error) {
        if (!signal.aborted) this.log.debug("cannot reconcile broker cluster topology", { error: String(error) });
        await this.#retireIfRemoved();
      }
      const delayMs = alignDelay(performance.now(), POLL_INTERVAL_MS);
      await sleepUntilWoken(
        changed,
        (woken) => sleepUnlessAborted(systemClock, delayMs, AbortSignal.any([signal, woken])),
      );
    }
  }

  /** Brings this node's candidacy, gateway list and broker into line with the topology in the registry. */
  async #reconcile(connection: PeerConnection): Promise<void> {
    const { registry } = connection;
    // A broker without a quorum may have been removed, which is checked when the registry proves unreachable.
    const stored = await (this.quorumStatus.isLost ? BROKERS_KEY.get(registry) : BROKERS_KEY.getWatched(registry));
    const localPlan = this.#plans.read();
    // The entry is only ever updated, never deleted, so its absence does not mean that the plan was canceled.
    if (stored === undefined && localPlan !== undefined) return;
    const topology = stored ?? parseTopology(undefined);
    if (localPlan?.ready === true && predatesCluster(localPlan, topology)) {
      return await this.#avoidStaleBroker(localPlan, connection);
    }
    if (this.options.isCandidate) await this.#registerCandidate(topology, registry);
    else if (topology.offers.some(({ key }) => key === this.options.key)) {
      await withdrawCandidate(registry, this.options.key);
    }
    if (localPlan?.ready === true && this.#isRemoved(localPlan, topology)) {
      return await this.#retire(localPlan, topology, connection);
    }
    const { cluster, offers, over } = topology;
    // Store the candidates too, so that this node can find a cluster that forms while it is offline.
    this.#saveGateways(
      cluster?.ready === true ? { running: cluster.members } : {
        running: over === undefined ? [] : [over.by],
        offered: offers,
      },
      connection,
    );
    await this.#applyPlan(cluster);
    if (cluster?.ready !== true) return;
    await this.#acknowledgePlan(topology, registry);
    if (this.#broker === undefined) return;
    this.#selector ??= this.#createSelector(this.#broker);
    await this.#maintainCluster(this.#broker, registry);
  }

  /** Switches gateways if the seed was restored to a state before the cluster and still serves its old broker. */
  async #avoidStaleBroker(localPlan: ClusterPlan, connection: PeerConnection): Promise<void> {
    this.log.warn("broker has state from before the cluster was created; switching to another broker", {
      address: connection.address(),
    });
    connection.setServers(listOtherGateways(localPlan, connection.address()));
    this.#savedGateways = "";
    await connection.reconnect();
  }

  /** Returns true if the cluster has continued without this node's broker. */
  #isRemoved(localPlan: ClusterPlan, { cluster, single, over }: BrokerTopology): boolean {
    if (over?.ids.includes(localPlan.id)) return true;
    if (cluster === undefined) return single;
    // A different ID means that the cluster shrank and a new one was planned without this node noticing.
    return cluster.id !== localPlan.id || (cluster.ready && !this.#isMember(cluster));
  }

  /**
   * Checks through the other gateways whether this broker was removed, and retires it if so. This is needed when the
   * node's own connection cannot reach the registry. Returns true if the broker was retired.
   */
  async #retireIfRemoved(): Promise<boolean> {
    const localPlan = this.#plans.read();
    if (localPlan?.ready !== true || performance.now() < this.#nextRemovalCheck) return false;
    const others = localPlan.members.filter(({ key }) => key !== this.options.key);
    try {
      const topology = await this.options.fetchTopology(others);
      if (topology === undefined || !this.#isRemoved(localPlan, topology)) return false;
      await this.#retire(localPlan, topology, this.#connection);
      return true;
    } catch {
      // The other gateways are unreachable too.
      return false;
    } finally {
      this.#nextRemovalCheck = performance.now() + REMOVAL_CHECK_INTERVAL_MS;
    }
  }

  #isMember(plan: ClusterPlan): boolean {
    return plan.members.some(({ key }) => key === this.options.key);
  }

  /** Returns true if this node should run a broker. A member of a ready cluster holds replicas and cannot opt out. */
  #shouldRunBroker({ ready }: ClusterPlan): boolean {
    return ready || this.options.isCandidate;
  }

  /** Publishes this node's member report and carries out a shrink or the replacement of a broker. */
  async #maintainCluster({ server }: ClusterBroker, registry: Registry): Promise<void> {
    const { key, replaceAfterMs } = this.options;
    const topology = await publishMemberReport(registry, {
      key,
      admitted: this.#admittedKeys,
      server: server.name,
      addresses: this.addresses,
    });
    const { signal } = this.#shutdown;
    const gateway = this.#ownAddress;
    if (gateway !== undefined && isShrinkingTo(key, topology)) {
      const isAlone = await shrinkCluster({ ...this.options, server, registry, signal }, this.log);
      if (isAlone) this.options.onSoleMember(gateway);
      return;
    }
    const options = { server, plans: this.#plans, replaceAfterMs, signal };
    await (this.#replacer ??= new BrokerReplacer(options, this.log)).reconcile(topology, registry);
  }

  get #admittedKeys(): string[] {
    return this.#gatewayStore.members().map(({ key }) => key);
  }

  async #registerCandidate({ offers }: BrokerTopology, registry: Registry): Promise<void> {
    const { key, name, addressesOf } = this.options;
    const { listen, authority } = await this.#openGateway();
    const self: BrokerCandidate = { key, name, addresses: addressesOf(listen), authority };
    if (offers.some((candidate) => JSON.stringify(candidate) === JSON.stringify(self))) return;
    await this.#waitForGateway();
    await updateTopology(registry, (topology) => {
      return { ...topology, offers: [...topology.offers.filter((candidate) => candidate.key !== key), self] };
    });
    this.log.info("registered as a candidate for the three-broker cluster", { listen: listen.port });
  }

  /** Stores the plan and starts the broker if the plan includes this node. */
  async #applyPlan(plan: ClusterPlan | undefined): Promise<void> {
    const localPlan = this.#plans.read();
    const isMember = plan !== undefined && this.#isMember(plan) && this.#shouldRunBroker(plan);
    if (localPlan?.ready !== true && localPlan !== undefined && (!isMember || localPlan.id !== plan.id)) {
      // The previous plan was abandoned.
      await this.#stopBroker();
      this.#plans.clear();
    }
    if (!isMember || (localPlan?.ready === true && localPlan.id !== plan.id)) return;
    if (JSON.stringify(this.#plans.read()) !== JSON.stringify(plan)) {
      this.#plans.write(plan);
      await this.#broker?.server.reload();
    }
    if (this.#broker === undefined) await this.#startBroker(plan);
  }

  /** Retires this node's broker after it was replaced or the cluster was reduced to one broker. */
  async #retire(
    localPlan: ClusterPlan,
    topology: BrokerTopology,
    connection: PeerConnection | undefined,
  ): Promise<void> {
    const first = topology.over === undefined ? localPlan.members.slice(0, 1) : [topology.over.by];
    if (connection !== undefined) await this.#acknowledgePlan(topology, connection.registry);
    await this.#leaveCluster(topology.cluster?.members ?? first, connection);
  }

  async #leaveCluster(running: readonly BrokerCandidate[], connection: PeerConnection | undefined): Promise<void> {
    this.#saveGateways({ running }, connection);
    await this.#stopBroker();
    this.#plans.retire();
    this.#setServers(this.#servers);
    this.quorumStatus.update(undefined);
    this.log.info("this node's broker was removed from the cluster");
  }

  async #stopBroker(): Promise<void> {
    const [broker, replacer, selector] = [this.#broker, this.#replacer, this.#selector];
    this.#broker = this.#replacer = this.#selector = undefined;
    await Promise.all([replacer?.close(), selector?.close()]);
    await broker?.stop();
  }

  /** Stores the secret and returns true if it matches the plan's digest, which also authenticates the sender. */
  #acceptSecret(secret: string): boolean {
    const plan = this.#plans.read();
    if (plan === undefined || hashSecret(secret) !== plan.digest) return false;
    this.#plans.writeSecret(secret);
    this.#changed.ring();
    return true;
  }

  async #startBroker(plan: ClusterPlan): Promise<void> {
    // The secret has not been delivered yet.
    if (this.#plans.secret(plan) === undefined) return;
    const { folder, key, program } = this.options;
    const users = () => [...new Set([...this.#plans.read()?.users ?? [], ...this.#admittedKeys])];
    const locate = (member: BrokerCandidate) => this.#exchange.listAddresses(member);
    try {
      this.#broker = await ClusterBroker.start({ folder, key, plan, program, users, locate }, this.log);
    } catch (error) {
      this.#logFailure(error);
      throw error;
    }
    this.#lastFailure = "";
    // No client depends on the cluster before its plan is ready, so a missing quorum is not yet a problem.
    this.#broker.monitor.quorumStatus.subscribe((reason) => {
      this.quorumStatus.update(this.#plans.read()?.ready === true ? reason : undefined);
    });
  }

  #logFailure(error: unknown): void {
    const reason = errorMessage(error);
    if (reason !== this.#lastFailure) {
      this.log.warn("cannot start this node's cluster broker; retrying", { reason });
    }
    this.#lastFailure = reason;
  }

  #saveGateways(gateways: KnownGateways, connection: PeerConnection | undefined): void {
    const text = JSON.stringify(gateways);
    if (text === this.#savedGateways) return;
    this.#setServers(this.options.saveGateways(gateways, connection?.address() ?? ""));
    this.#savedGateways = text;
  }

  /** Records in the registry that this node knows all of the cluster's gateways. */
  async #acknowledgePlan({ cluster, informed }: BrokerTopology, registry: Registry): Promise<void> {
    const { key } = this.options;
    if (cluster === undefined || informed.includes(key)) return;
    await updateTopology(
      registry,
      (topology) => ({ ...topology, informed: [...new Set([...topology.informed, key])] }),
    );
  }

  async #waitForGateway(): Promise<void> {
    await Promise.race([
      this.#gateway?.opened,
      sleepUnlessAborted(systemClock, GATEWAY_OPEN_TIMEOUT_MS, this.#shutdown.signal),
    ]);
  }

  async #openGateway(): Promise<GatewaySettings> {
    const savedSettings = this.#gatewayStore.settings();
    if (this.#gateway !== undefined) return savedSettings!;
    const { folder, flags } = this.options;
    const { listen } = savedSettings ?? this.options;
    // A member must keep its port, because the other members know it.
    const keepsPort = this.#plans.read() !== undefined || await probePort(listen) === "free";
    const port = keepsPort ? listen.port : await findStablePort(listen.host);
    // Nodes that share a machine cannot all have the default port.
    const level = listen.port === DEFAULT_GATEWAY_PORT ? "info" : "warn";
    if (!keepsPort) this.log[level]("gateway port is in use; using a different port", { busy: listen.port, port });
    const settings = this.#gatewayStore.saveSettings(
      { ...listen, port },
      savedSettings ?? await createGatewayCertificates(),
    );
    const backend = {
      address: async () => {
        const { clients, routes } = await this.#plans.ports();
        // Clients must not write to the cluster before its plan is ready.
        return { clients: this.#plans.read()?.ready === true ? clients : undefined, routes };
      },
      reload: async () => {
        this.#changed.ring();
        await this.#broker?.server.reload();
      },
      receive: (secret: string) => this.#acceptSecret(secret),
      recall: async (key: string) =>
        this.#connection && await buildRejoinState(this.#plans, this.#connection.registry, key),
      exchangeAddresses: (announcement: unknown) => this.#exchange.receive(announcement),
    };
    this.#gateway = new Gateway(folder, backend, flags, this.log);
    void this.#gateway.opened.then(() => this.#exchange.announce());
    this.#followRevocations();
    return settings;
  }
}
