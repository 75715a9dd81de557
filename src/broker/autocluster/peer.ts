/**
 * Manages the broker role of a node that joined by invitation. The node registers as a candidate and runs a broker once
 * a cluster plan includes it. It remains a client of the cluster's gateways, including its own.
 */
import { setTimeout as sleep } from "node:timers/promises";
import type { Registry } from "../../core/broker_interface.ts";
import { type ClusterAwaitedError, errorMessage } from "../../core/errors.ts";
import type { Log } from "../../core/runtime_interface.ts";
import { Alarm, sleepUnless } from "../../core/async.ts";
import { makeCertificates } from "../gateway/certificate_authority.ts";
import { Door } from "../gateway/server.ts";
import { DoorFolder, type DoorSettings } from "../gateway/store.ts";
import { Trouble } from "../server/cluster_monitor.ts";
import type { HostPort } from "../server/server_config.ts";
import { lastingPort, probePort } from "../server/ports.ts";
import { ClusterBroker } from "./clustered_server.ts";
import { isForgotten, otherDoors, recall } from "./seed_rejoin.ts";
import {
  BROKERS_KEY,
  type BrokersFact,
  changeFact,
  type ClusterPlan,
  contribute,
  digestOf,
  type Offer,
  parseFact,
  PlanFolder,
  withdraw,
} from "../server/cluster_topology.ts";
import { findTaker } from "./candidates.ts";
import { Succession } from "./replace_server.ts";

/** Polling covers lost change notifications. */
const LOOK_MS = 5_000;
const CLOSE_MS = 300;
/** The minimum interval between checks whether the cluster has continued without this node's broker. */
const QUESTION_MS = 10_000;
/** How long to wait for the gateway to listen. A gateway that cannot listen logs the error and retries. */
const OPEN_MS = 5_000;

export interface CompanionOptions {
  /** The absolute path of the data directory, `<database>-marmot`. */
  readonly folder: string;
  /** The host name and database path, for display. */
  readonly name: string;
  /** This node's public nkey. */
  readonly key: string;
  /** Whether this node is willing to run a broker. */
  readonly offers: boolean;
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
  ask(doors: readonly Offer[]): Promise<BrokersFact | undefined>;
  /**
   * Stores the cluster's gateways and returns their addresses, nearest first.
   * @param current the HOST:PORT of the node's current connection
   */
  remember(doors: KnownDoors, current: string): readonly string[];
}

export interface KnownDoors {
  /** The nodes that run the cluster's brokers, starting with the seed. */
  readonly running?: readonly Offer[];
  /** The candidates that may run a broker later. */
  readonly offered?: readonly Offer[];
}

/** The node's connection to the cluster. */
export interface Followed {
  readonly registry: Registry;
  /** Returns the HOST:PORT of the current connection. */
  address(): string;
  /** Sets the addresses to use for reconnecting. */
  setServers(addresses: readonly string[]): void;
  reconnect(): Promise<void>;
  onConnection(listener: (connected: boolean) => void): () => void;
}

export class Companion {
  readonly trouble = new Trouble();
  readonly #ended = new AbortController();
  readonly #plans: PlanFolder;
  readonly #doorFolder: DoorFolder;
  #running: Promise<void> | undefined;
  #followed: Followed | undefined;
  #door: Door | undefined;
  #broker: ClusterBroker | undefined;
  #succession: Succession | undefined;
  readonly #changed = new Alarm();
  /** The last logged reason that the broker failed to start. */
  #failure = "";
  #nextQuestion = 0;
  /** The most recently stored gateways, serialized for comparison. */
  #known = "";

  constructor(private readonly options: CompanionOptions, private readonly log: Log) {
    this.#plans = new PlanFolder(options.folder);
    this.#doorFolder = new DoorFolder(options.folder);
  }

  /**
   * Starts this node's broker if it has a plan. Call this before connecting, because the quorum may depend on this
   * broker. If the broker fails to start, it is retried later and the node uses the other brokers.
   */
  async start(): Promise<void> {
    if (this.#broker !== undefined) return;
    try {
      const plan = this.#plans.read();
      if (plan === undefined || !this.#wouldRun(plan)) return;
      const taker = plan.ready ? await findTaker(plan, this.options.key) : undefined;
      if (taker !== undefined) return await this.#leave([taker], undefined);
      // Start the broker first, because it may change the ports to which the gateway forwards.
      await this.#startBroker(plan).finally(() => this.#openDoor());
      await this.#doorOpened();
    } catch (error) {
      this.#fail(error);
    }
  }

  /** Starts following the topology in the registry. A later call replaces the connection. */
  follow(followed: Followed): void {
    [this.#followed, this.#known] = [followed, ""];
    BROKERS_KEY.watch(followed.registry, () => this.#changed.ring());
    // A new connection may lead to a different broker, so check the topology immediately.
    followed.onConnection(() => this.#changed.ring());
    this.#followRevocations();
    this.#running ??= this.#run();
  }

  #followRevocations(): void {
    if (this.#followed === undefined) return;
    const { key, name } = this.options;
    this.#door?.revocations.follow({ registry: this.#followed.registry, key, name, isSeed: false });
  }

  /** Returns an error that names the missing brokers if this node's broker is in a cluster without a quorum. */
  async awaited(): Promise<ClusterAwaitedError | undefined> {
    if (this.#broker === undefined || this.#plans.read()?.ready !== true) return undefined;
    return await this.#broker.caretaker.requireMajority().then(() => undefined, (error) => error);
  }

  /** The HOST:PORT addresses of this node's gateway, as published to other nodes. */
  get addresses(): readonly string[] {
    const settings = this.#doorFolder.settings();
    return settings === undefined ? [] : this.options.addressesOf(settings.listen);
  }

  /** The nats-server name of this node's broker, if it runs one. */
  get server(): string | undefined {
    return this.#broker?.server.name;
  }

  async close(): Promise<void> {
    this.#ended.abort();
    await Promise.race([this.#running, sleep(CLOSE_MS)]);
    await this.#stopBroker();
    await this.#door?.close();
  }

  async #run(): Promise<void> {
    const { signal } = this.#ended;
    while (!signal.aborted) {
      const changed = this.#changed.next();
      try {
        await this.#look(this.#followed!);
      } catch (error) {
        if (!signal.aborted) this.log.debug("cannot reconcile broker cluster topology", { error: String(error) });
        await this.#isLeftBehind();
      }
      await sleepUnless(changed, (woken) => pause(LOOK_MS, AbortSignal.any([signal, woken])));
    }
  }

  /** Brings this node's candidacy, gateway list and broker into line with the topology in the registry. */
  async #look(followed: Followed): Promise<void> {
    const { registry } = followed;
    const stored = await BROKERS_KEY.get(registry);
    const known = this.#plans.read();
    // The entry is only ever updated, never deleted, so its absence does not mean that the plan was canceled.
    if (stored === undefined && known !== undefined) return;
    const fact = stored ?? parseFact(undefined);
    if (known?.ready === true && isForgotten(known, fact)) return await this.#turnAway(known, followed);
    if (this.options.offers) await this.#offer(fact, registry);
    else if (fact.offers.some(({ key }) => key === this.options.key)) await withdraw(registry, this.options.key);
    if (known?.ready === true && this.#isOut(known, fact)) return await this.#retire(known, fact, followed);
    const { cluster, offers, over } = fact;
    // Store the candidates too, so that this node can find a cluster that forms while it is offline.
    this.#remember(
      cluster?.ready === true ? { running: cluster.members } : {
        running: over === undefined ? [] : [over.by],
        offered: offers,
      },
      followed,
    );
    await this.#take(cluster);
    if (cluster?.ready !== true) return;
    await this.#inform(fact, registry);
    if (this.#broker !== undefined) await this.#takePart(this.#broker, registry);
  }

  /** Switches gateways if the seed was restored to a state before the cluster and still serves its old broker. */
  async #turnAway(known: ClusterPlan, followed: Followed): Promise<void> {
    this.log.warn("broker has state from before the cluster was created; switching to another broker", {
      address: followed.address(),
    });
    followed.setServers(otherDoors(known, followed.address()));
    this.#known = "";
    await followed.reconnect();
  }

  /** Returns true if the cluster has continued without this node's broker. */
  #isOut(known: ClusterPlan, { cluster, single, over }: BrokersFact): boolean {
    if (over?.ids.includes(known.id)) return true;
    if (cluster === undefined) return single;
    // A different ID means that the cluster shrank and a new one was planned without this node noticing.
    return cluster.id !== known.id || (cluster.ready && !this.#isIn(cluster));
  }

  /**
   * Checks through the other gateways whether this broker was removed, and retires it if so. This is needed when the
   * node's own connection cannot reach the registry. Returns true if the broker was retired.
   */
  async #isLeftBehind(): Promise<boolean> {
    const known = this.#plans.read();
    if (known?.ready !== true || performance.now() < this.#nextQuestion) return false;
    const others = known.members.filter(({ key }) => key !== this.options.key);
    try {
      const fact = await this.options.ask(others);
      if (fact === undefined || !this.#isOut(known, fact)) return false;
      await this.#retire(known, fact, this.#followed);
      return true;
    } catch {
      // The other gateways are unreachable too.
      return false;
    } finally {
      this.#nextQuestion = performance.now() + QUESTION_MS;
    }
  }

  #isIn(plan: ClusterPlan): boolean {
    return plan.members.some(({ key }) => key === this.options.key);
  }

  /** Returns true if this node should run a broker. A member of a ready cluster holds replicas and cannot opt out. */
  #wouldRun({ ready }: ClusterPlan): boolean {
    return ready || this.options.offers;
  }

  /** Publishes this node's member report and checks for brokers that need replacing. */
  async #takePart({ server }: ClusterBroker, registry: Registry): Promise<void> {
    const { key, replaceAfterMs } = this.options;
    const fact = await contribute(registry, {
      key,
      admitted: this.#admitted,
      server: server.name,
      addresses: this.addresses,
    });
    const options = { server, plans: this.#plans, replaceAfterMs, signal: this.#ended.signal };
    await (this.#succession ??= new Succession(options, this.log)).look(fact, registry);
  }

  get #admitted(): string[] {
    return this.#doorFolder.members().map(({ key }) => key);
  }

  async #offer({ offers }: BrokersFact, registry: Registry): Promise<void> {
    const { key, name, addressesOf } = this.options;
    const { listen, authority } = await this.#openDoor();
    const own: Offer = { key, name, addresses: addressesOf(listen), authority };
    if (offers.some((offer) => JSON.stringify(offer) === JSON.stringify(own))) return;
    await this.#doorOpened();
    await changeFact(registry, (fact) => {
      return { ...fact, offers: [...fact.offers.filter((offer) => offer.key !== key), own] };
    });
    this.log.info("registered as a candidate for the three-broker cluster", { listen: listen.port });
  }

  /** Stores the plan and starts the broker if the plan includes this node. */
  async #take(plan: ClusterPlan | undefined): Promise<void> {
    const known = this.#plans.read();
    const isMember = plan !== undefined && this.#isIn(plan) && this.#wouldRun(plan);
    if (known?.ready !== true && known !== undefined && (!isMember || known.id !== plan.id)) {
      // The previous plan was abandoned.
      await this.#stopBroker();
      this.#plans.clear();
    }
    if (!isMember || (known?.ready === true && known.id !== plan.id)) return;
    if (JSON.stringify(this.#plans.read()) !== JSON.stringify(plan)) {
      this.#plans.write(plan);
      await this.#broker?.server.reload();
    }
    if (this.#broker === undefined) await this.#startBroker(plan);
  }

  /** Retires this node's broker after it was replaced or the cluster was reduced to one broker. */
  async #retire(known: ClusterPlan, fact: BrokersFact, followed: Followed | undefined): Promise<void> {
    const first = fact.over === undefined ? known.members.slice(0, 1) : [fact.over.by];
    if (followed !== undefined) await this.#inform(fact, followed.registry);
    await this.#leave(fact.cluster?.members ?? first, followed);
  }

  async #leave(running: readonly Offer[], followed: Followed | undefined): Promise<void> {
    this.#remember({ running }, followed);
    await this.#stopBroker();
    this.#plans.retire();
    this.trouble.is(undefined);
    this.log.info("this node's broker was removed from the cluster");
  }

  async #stopBroker(): Promise<void> {
    const [broker, succession] = [this.#broker, this.#succession];
    this.#broker = this.#succession = undefined;
    await succession?.close();
    await broker?.stop();
  }

  /** Stores the secret and returns true if it matches the plan's digest, which also authenticates the sender. */
  #receive(secret: string): boolean {
    const plan = this.#plans.read();
    if (plan === undefined || digestOf(secret) !== plan.digest) return false;
    this.#plans.writeSecret(secret);
    this.#changed.ring();
    return true;
  }

  async #startBroker(plan: ClusterPlan): Promise<void> {
    // The secret has not been delivered yet.
    if (this.#plans.secret(plan) === undefined) return;
    const { folder, key, program } = this.options;
    const users = () => [...new Set([...this.#plans.read()?.users ?? [], ...this.#admitted])];
    try {
      this.#broker = await ClusterBroker.start({ folder, key, plan, program, users }, this.log);
    } catch (error) {
      this.#fail(error);
      throw error;
    }
    this.#failure = "";
    // No client depends on the cluster before its plan is ready, so a missing quorum is not yet a problem.
    this.#broker.caretaker.trouble.listen((reason) => {
      this.trouble.is(this.#plans.read()?.ready === true ? reason : undefined);
    });
  }

  #fail(error: unknown): void {
    const reason = errorMessage(error);
    if (reason !== this.#failure) {
      this.log.warn("cannot start this node's cluster broker; retrying", { reason });
    }
    this.#failure = reason;
  }

  #remember(doors: KnownDoors, followed: Followed | undefined): void {
    const text = JSON.stringify(doors);
    if (text === this.#known) return;
    const addresses = this.options.remember(doors, followed?.address() ?? "");
    followed?.setServers(addresses);
    this.#known = text;
  }

  /** Records in the registry that this node knows all of the cluster's gateways. */
  async #inform({ cluster, informed }: BrokersFact, registry: Registry): Promise<void> {
    const { key } = this.options;
    if (cluster === undefined || informed.includes(key)) return;
    await changeFact(registry, (fact) => ({ ...fact, informed: [...new Set([...fact.informed, key])] }));
  }

  async #doorOpened(): Promise<void> {
    await Promise.race([this.#door?.opened, pause(OPEN_MS, this.#ended.signal)]);
  }

  async #openDoor(): Promise<DoorSettings> {
    const known = this.#doorFolder.settings();
    if (this.#door !== undefined) return known!;
    const { folder, flags } = this.options;
    const { listen } = known ?? this.options;
    // A member must keep its port, because the other members know it.
    const stays = this.#plans.read() !== undefined || await probePort(listen) === "free";
    const port = stays ? listen.port : await lastingPort(listen.host);
    const settings = this.#doorFolder.open({ ...listen, port }, known ?? await makeCertificates());
    const host = {
      address: async () => {
        const { clients, routes } = await this.#plans.ports();
        // Clients must not write to the cluster before its plan is ready.
        return { clients: this.#plans.read()?.ready === true ? clients : undefined, routes };
      },
      reload: async () => {
        this.#changed.ring();
        await this.#broker?.server.reload();
      },
      receive: (secret: string) => this.#receive(secret),
      recall: async (key: string) => this.#followed && await recall(this.#plans, this.#followed.registry, key),
    };
    this.#door = new Door(folder, host, flags, this.log);
    this.#followRevocations();
    return settings;
  }
}

/** Sleeps for `ms`, or until the signal is aborted. */
async function pause(ms: number, signal: AbortSignal): Promise<void> {
  await sleep(ms, undefined, { signal }).catch(() => {});
}
