/**
 * Connects a node that joined by invitation to its cluster, and runs one of the cluster's brokers if the node is
 * selected.
 */
import { readFileSync } from "node:fs";
import type { Broker } from "../core/broker_interface.ts";
import type { EffectiveConfig } from "../config/effective.ts";
import { BrokerUnreachableError, ClusterAwaitedError } from "../core/errors.ts";
import { readMember } from "../state/membership_file.ts";
import type { NodePlace } from "../state/data_directory.ts";
import type { NatsBroker } from "../nats/jetstream_broker.ts";
import { findDoors } from "../broker/gateway/client.ts";
import { findOthers } from "../broker/autocluster/seed_rejoin.ts";
import { Companion } from "../broker/autocluster/peer.ts";
import { BROKERS_KEY, PlanFolder } from "../broker/server/cluster_topology.ts";
import { freeBytes } from "../broker/server/disk_space.ts";
import type { Log } from "../core/runtime_interface.ts";
import { addressesOf, doorAddress, nameOfHere } from "./local_addresses.ts";
import { rememberDoors } from "./known_gateways.ts";

const ASK_MS = 10_000;
/** The URL prefix of a gateway address. */
const DOOR = "marmot://";

export class MemberSource {
  #companion: Companion | undefined;

  constructor(
    private readonly effective: EffectiveConfig,
    private readonly log: Log,
    private readonly connectServer: (
      place: NodePlace,
      signal: AbortSignal,
      urls?: readonly string[],
    ) => Promise<NatsBroker>,
    private readonly connectElsewhere: (effective: EffectiveConfig, signal: AbortSignal) => Promise<NatsBroker>,
  ) {}

  async connect(place: NodePlace, signal: AbortSignal): Promise<Broker> {
    const companion = this.#companion ??= this.#companionOf(place);
    if (companion === undefined) return await this.connectServer(place, signal);
    await companion.start();
    const broker = await this.#connectDoor(companion, place, signal);
    companion.follow(broker);
    return {
      ...broker,
      server: () => companion.server,
      freeBytes: async () => companion.server === undefined ? undefined : await freeBytes(place.folder),
      onTrouble: (listener) => companion.trouble.listen(listener),
    };
  }

  /**
   * Connects through a reachable gateway. Skips this node's gateway while its broker lacks a majority, which other
   * brokers may have.
   */
  async #connectDoor(companion: Companion, place: NodePlace, signal: AbortSignal): Promise<NatsBroker> {
    const { natsUrl, natsCa } = this.effective.config;
    const addresses = natsUrl.map((url) => url.slice(DOOR.length));
    const awaited = await companion.awaited();
    const own = awaited === undefined ? [] : companion.addresses;
    try {
      const others = addresses.filter((address) => !own.includes(address));
      const found = await findDoors(others, readFileSync(natsCa!, "utf8"), signal);
      const broker = await this.#connectAny(found, place, signal);
      broker.setServers(addresses);
      return broker;
    } catch (error) {
      throw error instanceof BrokerUnreachableError ? awaited ?? error : error;
    }
  }

  /**
   * Connects to one of the gateways, skipping a stale broker. If the seed machine was restored to a state from before
   * the cluster formed, its broker keeps serving until it discovers the cluster.
   */
  async #connectAny(doors: readonly string[], place: NodePlace, signal: AbortSignal): Promise<NatsBroker> {
    const broker = await this.connectServer(place, signal, doors.map((address) => DOOR + address));
    const others = await findOthers(new PlanFolder(place.folder), broker.registry, broker.address());
    if (others === undefined) return broker;
    await broker.close();
    const left = doors.filter((address) => others.includes(address));
    if (left.length > 0) return await this.#connectAny(left, place, signal);
    throw new ClusterAwaitedError(
      `The broker at ${broker.address()} has state from before the cluster formed, and no other broker is reachable. ` +
        "Local changes are still being captured.",
    );
  }

  async close(): Promise<void> {
    await this.#companion?.close();
  }

  /**
   * Creates the node's broker peer. Returns undefined if the gateway address was configured manually, without an
   * invitation.
   */
  #companionOf({ folder, dbPath }: NodePlace): Companion | undefined {
    const member = readMember(folder);
    if (member === undefined) return undefined;
    const { config } = this.effective;
    return new Companion({
      folder,
      name: nameOfHere(dbPath),
      key: member.key,
      offers: config.broker === "auto",
      listen: doorAddress(config),
      program: config.natsServer,
      flags: member.flags,
      replaceAfterMs: config.replaceAfter,
      addressesOf,
      ask: async (doors) => {
        const natsUrl = doors.flatMap(({ addresses }) => addresses.map((address) => DOOR + address));
        const others = { ...this.effective, config: { ...config, natsUrl } };
        const broker = await this.connectElsewhere(others, AbortSignal.timeout(ASK_MS));
        try {
          return await BROKERS_KEY.get(broker.registry);
        } finally {
          await broker.close();
        }
      },
      remember: (doors, current) => rememberDoors(folder, doors, current),
    }, this.log);
  }
}
