/**
 * A node that joined by an invitation offers to run a broker, and runs it once the first node makes a cluster of three. It goes
 * on as a client of the doors, of which it knows all from then on, its own included.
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

/** It is told of changes; one may get lost */
const LOOK_MS = 5_000;
const CLOSE_MS = 300;
/** how often others are asked whether they have gone on without this node's broker */
const QUESTION_MS = 10_000;
/** A door that can't be opened says so in the log, and is tried again */
const OPEN_MS = 5_000;

export interface CompanionOptions {
  /** `<database>-marmot`, absolute */
  readonly folder: string;
  /** machine and database, for people */
  readonly name: string;
  /** public nkey that the cluster knows this node by */
  readonly key: string;
  /** whether it would run a broker */
  readonly offers: boolean;
  /** where brokers and nodes of other machines reach it */
  readonly listen: HostPort;
  /** for the command line of a node that joins here */
  readonly flags: readonly string[];
  /** how long a broker may be away before another one takes its place */
  readonly replaceAfterMs: number;
  /** see ServerOptions */
  readonly program?: string | undefined;
  /** where other machines reach what listens there */
  addressesOf(listen: HostPort): string[];
  /** What the cluster behind these doors says of its brokers. Rejects while none of them answers. */
  ask(doors: readonly Offer[]): Promise<BrokersFact | undefined>;
  /**
   * Remembers how the cluster is reached.
   * @param current HOST:PORT that the node is connected to
   * @returns the addresses, the nearest first
   */
  remember(doors: KnownDoors, current: string): readonly string[];
}

export interface KnownDoors {
  /** of the nodes whose brokers are a cluster, the first one's in front */
  readonly running?: readonly Offer[];
  /** of those that may become one */
  readonly offered?: readonly Offer[];
}

/** The connection of the node. */
export interface Followed {
  readonly registry: Registry;
  /** HOST:PORT that it leads to */
  address(): string;
  /** From now on it looks there when it is lost. */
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
  /** why its broker did not start */
  #failure = "";
  #nextQuestion = 0;
  /** the doors that are remembered */
  #known = "";

  constructor(private readonly options: CompanionOptions, private readonly log: Log) {
    this.#plans = new PlanFolder(options.folder);
    this.#doorFolder = new DoorFolder(options.folder);
  }

  /**
   * To be called before the node connects: without its broker there may be no majority. One that can't start is tried again later,
   * and the node goes on by the others'.
   */
  async start(): Promise<void> {
    if (this.#broker !== undefined) return;
    try {
      const plan = this.#plans.read();
      if (plan === undefined || !this.#wouldRun(plan)) return;
      const taker = plan.ready ? await findTaker(plan, this.options.key) : undefined;
      if (taker !== undefined) return await this.#leave([taker], undefined);
      // it has to know where the door leads
      await this.#startBroker(plan).finally(() => this.#openDoor());
      await this.#doorOpened();
    } catch (error) {
      this.#fail(error);
    }
  }

  /** Does what the first node plans, from now on; by the connection that was given last. */
  follow(followed: Followed): void {
    [this.#followed, this.#known] = [followed, ""];
    BROKERS_KEY.watch(followed.registry, () => this.#changed.ring());
    // at once, too: it may be another broker
    followed.onConnection(() => this.#changed.ring());
    this.#followRevocations();
    this.#running ??= this.#run();
  }

  #followRevocations(): void {
    if (this.#followed === undefined) return;
    const { key, name } = this.options;
    this.#door?.revocations.follow({ registry: this.#followed.registry, key, name, isSeed: false });
  }

  /** @returns with the names of those that are missing, while its broker is in a cluster without a majority */
  async awaited(): Promise<ClusterAwaitedError | undefined> {
    if (this.#broker === undefined || this.#plans.read()?.ready !== true) return undefined;
    return await this.#broker.caretaker.requireMajority().then(() => undefined, (error) => error);
  }

  /** HOST:PORT of its own door, as others know it too */
  get addresses(): readonly string[] {
    const settings = this.#doorFolder.settings();
    return settings === undefined ? [] : this.options.addressesOf(settings.listen);
  }

  /** name of the broker that it runs */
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
        if (!signal.aborted) this.log.debug("The cluster's brokers are not known for now", { error: String(error) });
        await this.#isLeftBehind();
      }
      await sleepUnless(changed, (woken) => pause(LOOK_MS, AbortSignal.any([signal, woken])));
    }
  }

  async #look(followed: Followed): Promise<void> {
    const { registry } = followed;
    const stored = await BROKERS_KEY.get(registry);
    const known = this.#plans.read();
    // a plan is never forgotten, only changed
    if (stored === undefined && known !== undefined) return;
    const fact = stored ?? parseFact(undefined);
    if (known?.ready === true && isForgotten(known, fact)) return await this.#turnAway(known, followed);
    if (this.options.offers) await this.#offer(fact, registry);
    else if (fact.offers.some(({ key }) => key === this.options.key)) await withdraw(registry, this.options.key);
    if (known?.ready === true && this.#isOut(known, fact)) return await this.#retire(known, fact, followed);
    const { cluster, offers, over } = fact;
    // those that may lead to brokers one day, too: whoever is away then has nobody to tell it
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

  /** The first machine was put back to before the cluster, and its broker serves until it hears of that. */
  async #turnAway(known: ClusterPlan, followed: Followed): Promise<void> {
    this.log.warn("A broker from before the cluster answered: this node goes on by another one", {
      address: followed.address(),
    });
    followed.setServers(otherDoors(known, followed.address()));
    this.#known = "";
    await followed.reconnect();
  }

  /** Whether the cluster has gone on without this node's broker. */
  #isOut(known: ClusterPlan, { cluster, single, over }: BrokersFact): boolean {
    if (over?.ids.includes(known.id)) return true;
    if (cluster === undefined) return single;
    // another one may be made already: then this node has missed that there was one broker in between
    return cluster.id !== known.id || (cluster.ready && !this.#isIn(cluster));
  }

  /** Asks at the doors of the others, while this node's broker can't store anything. @returns whether it is in no cluster now */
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
      // they are away, too
      return false;
    } finally {
      this.#nextQuestion = performance.now() + QUESTION_MS;
    }
  }

  #isIn(plan: ClusterPlan): boolean {
    return plan.members.some(({ key }) => key === this.options.key);
  }

  /** One that has a part of the streams can't refuse. */
  #wouldRun({ ready }: ClusterPlan): boolean {
    return ready || this.options.offers;
  }

  /** Says whom it has let in, and looks after those that are away. */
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
    this.log.info("This node offers to run a broker of the cluster, which takes three", { listen: listen.port });
  }

  /** Runs a broker if this node has a part in the cluster. */
  async #take(plan: ClusterPlan | undefined): Promise<void> {
    const known = this.#plans.read();
    const isMember = plan !== undefined && this.#isIn(plan) && this.#wouldRun(plan);
    if (known?.ready !== true && known !== undefined && (!isMember || known.id !== plan.id)) {
      // that attempt was given up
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

  /** Another broker has taken the place of this one, which was away for long; or one is enough. */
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
    this.log.info("This node's broker is in the cluster no more: those of other nodes do without it");
  }

  async #stopBroker(): Promise<void> {
    const [broker, succession] = [this.#broker, this.#succession];
    this.#broker = this.#succession = undefined;
    await succession?.close();
    await broker?.stop();
  }

  /** Whoever knows the secret of the plan is the one that made it. @returns whether it is that */
  #receive(secret: string): boolean {
    const plan = this.#plans.read();
    if (plan === undefined || digestOf(secret) !== plan.digest) return false;
    this.#plans.writeSecret(secret);
    this.#changed.ring();
    return true;
  }

  async #startBroker(plan: ClusterPlan): Promise<void> {
    // it is still to come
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
    // while it is only tried, the cluster is none that anybody waits for
    this.#broker.caretaker.trouble.listen((reason) => {
      this.trouble.is(this.#plans.read()?.ready === true ? reason : undefined);
    });
  }

  #fail(error: unknown): void {
    const reason = errorMessage(error);
    if (reason !== this.#failure) {
      this.log.warn("This node's broker can't take part in the cluster for now; another try follows", { reason });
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

  /** Says that this node knows all doors. */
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
    // others know a port that was in use before
    const stays = this.#plans.read() !== undefined || await probePort(listen) === "free";
    const port = stays ? listen.port : await lastingPort(listen.host);
    const settings = this.#doorFolder.open({ ...listen, port }, known ?? await makeCertificates());
    const host = {
      address: async () => {
        const { clients, routes } = await this.#plans.ports();
        // a cluster that is only tried is no place for changes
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

/** Resolves at once when the signal is aborted. */
async function pause(ms: number, signal: AbortSignal): Promise<void> {
  await sleep(ms, undefined, { signal }).catch(() => {});
}
