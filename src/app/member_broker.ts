/**
 * Connects a node that joined by invitation to its cluster, and runs one of the cluster's brokers if the node is
 * selected.
 */
import { readFileSync } from "node:fs";
import type { Broker } from "../core/broker_interface.ts";
import type { EffectiveConfig } from "../config/effective.ts";
import { BrokerUnreachableError, ClusterNotFormedError } from "../core/errors.ts";
import { readMemberFile } from "../state/membership_file.ts";
import type { NodePlace } from "../state/data_directory.ts";
import type { NatsBroker } from "../nats/jetstream_broker.ts";
import { findReachableGateways } from "../broker/gateway/client.ts";
import { findGatewaysIfStale } from "../broker/autocluster/seed_rejoin.ts";
import { BrokerPeer } from "../broker/autocluster/peer.ts";
import { BROKERS_KEY, ClusterPlanStore } from "../broker/server/cluster_topology.ts";
import { readFreeBytes } from "../broker/server/disk_space.ts";
import type { Log } from "../core/runtime_interface.ts";
import { formatNodeName, getGatewayAddress, listAdvertisedAddresses } from "./local_addresses.ts";
import { saveGateways, saveMovedGateway } from "./known_gateways.ts";

const REQUEST_TIMEOUT_MS = 10_000;
/** The URL prefix of a gateway address. */
const GATEWAY_URL_PREFIX = "marmot://";

export class MemberBrokerProvider {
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
  ) {}

  async connect(place: NodePlace, signal: AbortSignal): Promise<Broker> {
    const peer = this.#peer ??= this.#createPeer(place);
    if (peer === undefined) return await this.connectServer(place, signal);
    await peer.start();
    const broker = await this.#connectGateway(peer, place, signal);
    peer.follow(broker);
    return {
      ...broker,
      server: () => peer.server,
      freeBytes: async () => peer.server === undefined ? undefined : await readFreeBytes(place.folder),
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
    await this.#peer?.close();
  }

  /**
   * Creates the node's broker peer. Returns undefined if the gateway address was configured manually, without an
   * invitation.
   */
  #createPeer({ folder, dbPath }: NodePlace): BrokerPeer | undefined {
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
    }, this.log);
  }
}
