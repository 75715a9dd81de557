/**
 * Connects a node that joined by invitation to its cluster, and runs one of the cluster's brokers if the node is
 * selected.
 */
import { readFileSync } from "node:fs";
import { untilAborted } from "../core/async.ts";
import type { Broker, Registry } from "../core/broker_interface.ts";
import type { EffectiveConfig } from "../config/effective.ts";
import { BrokerUnreachableError, ClusterNotFormedError } from "../core/errors.ts";
import { waitForBroker } from "../core/retry.ts";
import { readMemberFile, retireMemberFile } from "../state/membership_file.ts";
import type { NodePlace } from "../state/data_directory.ts";
import type { NatsBroker } from "../nats/jetstream_broker.ts";
import { findReachableGateways } from "../broker/gateway/client.ts";
import { findGatewaysIfStale } from "../broker/autocluster/seed_rejoin.ts";
import { BrokerPeer } from "../broker/autocluster/peer.ts";
import { BROKERS_KEY, ClusterPlanStore } from "../broker/server/cluster_topology.ts";
import { readFreeBytes } from "../broker/server/disk_space.ts";
import type { Log } from "../core/runtime_interface.ts";
import type { HostPort } from "../broker/server/server_config.ts";
import { addGatewayBypass } from "../nats/gateway_bypass.ts";
import { systemRuntime } from "../runtime/system_runtime.ts";
import type { EmbeddedBroker } from "./embedded_broker.ts";
import { formatNodeName, getGatewayAddress, listAdvertisedAddresses } from "./local_addresses.ts";
import { saveGateways, saveMovedGateway } from "./known_gateways.ts";

const REQUEST_TIMEOUT_MS = 10_000;
/** The URL prefix of a gateway address. */
const GATEWAY_URL_PREFIX = "marmot://";

/** Runs the only broker of a cluster. */
export interface StandaloneHost {
  readonly embedded: EmbeddedBroker;
  connect(place: NodePlace, signal: AbortSignal): Promise<Broker>;
  /** Starts the broker for a node that already has a connection, and returns its client address. */
  adopt(place: NodePlace, registry: Registry): Promise<HostPort>;
}

export class MemberBrokerProvider {
  readonly #shutdown = new AbortController();
  #connection: NatsBroker | undefined;
  /** Set once the cluster has shrunk to this node. */
  #promotion: Promise<void> | undefined;
  #peer: BrokerPeer | undefined;

  constructor(
    private readonly effective: EffectiveConfig,
    private readonly log: Log,
    private readonly connectServer: (
      place: NodePlace,
      signal: AbortSignal,
      urls?: readonly string[],
    ) => Promise<NatsBroker>,
    private readonly connectWithConfig: (effective: EffectiveConfig, signal: AbortSignal) => Promise<NatsBroker>,
    private readonly standalone: StandaloneHost,
  ) {}

  async connect(place: NodePlace, signal: AbortSignal): Promise<Broker> {
    if (this.#promotion !== undefined) {
      await untilAborted(this.#promotion, signal);
      return await this.standalone.connect(place, signal);
    }
    const peer = this.#peer ??= this.#createPeer(place);
    if (peer === undefined) return await this.connectServer(place, signal);
    await peer.start();
    const broker = this.#connection = await this.#connectGateway(peer, place, signal);
    peer.follow(broker);
    const server = () => peer.server ?? this.standalone.embedded.name;
    return {
      ...broker,
      server,
      freeBytes: async () => server() === undefined ? undefined : await readFreeBytes(place.folder),
      onTrouble: (listener) => peer.quorumStatus.subscribe(listener),
    };
  }

  /**
   * Connects through a reachable gateway. Skips this node's gateway while its broker lacks a majority, which other
   * brokers may have.
   */
  async #connectGateway(peer: BrokerPeer, place: NodePlace, signal: AbortSignal): Promise<NatsBroker> {
    const { natsUrl, natsCa } = this.effective.config;
    const configured = natsUrl.map((url) => url.slice(GATEWAY_URL_PREFIX.length));
    // A gateway may have moved since the configuration was loaded.
    const listAddresses = () => [...new Set([...configured, ...readMemberFile(place.folder)?.announced ?? []])];
    const quorumError = await peer.getQuorumError();
    const own = quorumError === undefined ? [] : peer.addresses;
    try {
      const others = listAddresses().filter((address) => !own.includes(address));
      const broker = await this.#connectAny(others, place, signal).catch(async (error) => {
        if (error instanceof BrokerUnreachableError) throw error;
        // The rejection may come from an address that now belongs to another machine, which is no reason to give up.
        const reachable = await findReachableGateways(others, readFileSync(natsCa!, "utf8"), signal);
        return await this.#connectAny(reachable, place, signal);
      });
      broker.setServers(listAddresses());
      return broker;
    } catch (error) {
      throw error instanceof BrokerUnreachableError ? quorumError ?? error : error;
    }
  }

  /**
   * Connects to one of the gateways, skipping a stale broker. If the seed machine was restored to a state from before
   * the cluster formed, its broker keeps serving until it discovers the cluster.
   */
  async #connectAny(gateways: readonly string[], place: NodePlace, signal: AbortSignal): Promise<NatsBroker> {
    const broker = await this.connectServer(place, signal, gateways.map((address) => GATEWAY_URL_PREFIX + address));
    const plans = new ClusterPlanStore(place.folder);
    const others = await findGatewaysIfStale(plans, broker.registry, broker.address()).catch(async (error) => {
      await broker.close();
      throw error;
    });
    if (others === undefined) return broker;
    await broker.close();
    const remaining = gateways.filter((address) => others.includes(address));
    if (remaining.length > 0) return await this.#connectAny(remaining, place, signal);
    throw new ClusterNotFormedError(
      `The broker at ${broker.address()} has state from before the cluster formed, and no other broker is reachable. ` +
        "Local changes are still being captured.",
    );
  }

  async close(): Promise<void> {
    this.#shutdown.abort();
    await Promise.all([this.#promotion ?? this.#peer?.close(), this.standalone.embedded.close()]);
  }

  /** Replaces the clustered broker with a standalone one, as the next start would. The node keeps its connection. */
  async #promote(place: NodePlace, gateway: string): Promise<void> {
    const { signal } = this.#shutdown;
    const [peer, connection] = [this.#peer!, this.#connection!];
    const start = async () => {
      await peer.close();
      signal.throwIfAborted();
      retireMemberFile(place.folder);
      connection.setServers([gateway]);
      return await this.standalone.adopt(place, connection.registry);
    };
    const message = "cannot restart the embedded broker; retrying";
    const address = await waitForBroker(message, start, systemRuntime(this.log), signal, () => true);
    addGatewayBypass((target) => target === gateway ? Promise.resolve(address) : undefined, signal);
    peer.quorumStatus.update(undefined);
    this.standalone.embedded.trouble.subscribe((reason) => peer.quorumStatus.update(reason));
    this.log.info("cluster shrunk; this node now runs the only broker");
  }

  /**
   * Creates the node's broker peer. Returns undefined if the gateway address was configured manually, without an
   * invitation.
   */
  #createPeer(place: NodePlace): BrokerPeer | undefined {
    const { folder, dbPath } = place;
    const member = readMemberFile(folder);
    if (member === undefined) return undefined;
    const { config } = this.effective;
    return new BrokerPeer({
      folder,
      name: formatNodeName(dbPath),
      key: member.key,
      keyFile: config.natsCredentials!,
      isCandidate: config.broker === "auto",
      listen: getGatewayAddress(config),
      program: config.natsServer,
      flags: member.flags,
      replaceAfterMs: config.replaceAfter,
      addressesOf: (listen) => listAdvertisedAddresses(listen, config.advertiseAddr),
      fetchTopology: async (gateways) => {
        const natsUrl = gateways.flatMap(({ addresses }) => addresses.map((address) => GATEWAY_URL_PREFIX + address));
        const others = { ...this.effective, config: { ...config, natsUrl } };
        const broker = await this.connectWithConfig(others, AbortSignal.timeout(REQUEST_TIMEOUT_MS));
        try {
          return await BROKERS_KEY.get(broker.registry);
        } finally {
          await broker.close();
        }
      },
      saveGateways: (gateways, current) => saveGateways(folder, gateways, current),
      saveMovedGateway: (addresses) => saveMovedGateway(folder, addresses),
      readMembership: () => readMemberFile(folder),
      onSoleMember: (gateway) => {
        this.#promotion = this.#promote(place, gateway).catch((error) => {
          if (!this.#shutdown.signal.aborted) throw error;
        });
      },
    }, this.log);
  }
}
