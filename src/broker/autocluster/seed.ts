/**
 * Makes a cluster of three brokers out of the one of this node, once two others offer theirs. The streams move there as they
 * are. Until they are all there, this node's own store is the truth, and any failure leads back to it; from then on it never
 * is again. What tells the two apart is one file, the plan that is ready.
 */
import { randomBytes } from "node:crypto";
import { copyFile } from "node:fs/promises";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { errorMessage } from "../../core/errors.ts";
import type { Registry } from "../../core/broker_interface.ts";
import type { Log } from "../../core/runtime_interface.ts";
import { DoorFolder } from "../gateway/store.ts";
import type { HostPort } from "../server/server_config.ts";
import { brokerFiles, publicKeyOf } from "../server/files.ts";
import { endLeftovers } from "../server/orphan_processes.ts";
import { lastingPort } from "../server/ports.ts";
import { type EmbeddedServer, startServer } from "../server/supervisor.ts";
import { ClusterBroker, removeFormerStore } from "./clustered_server.ts";
import { comeBack, findForgotten } from "./seed_rejoin.ts";
import { keepCopies } from "./replica_count.ts";
import { give, isReachable } from "./candidates.ts";
import { copyStreams, type Place, placeAt, TooSlowError } from "./migrate_streams.ts";
import { gatherStreams } from "./shrink.ts";
import {
  BROKERS_KEY,
  type BrokersFact,
  changeFact,
  CLUSTER_MAJORITY,
  type ClusterPlan,
  contribute,
  digestOf,
  type Offer,
  PlanFolder,
  readFact,
} from "../server/cluster_topology.ts";
import { bytesIn } from "./disk_space_check.ts";
import { Succession } from "./replace_server.ts";
import { goAlone } from "./forced_takeover.ts";
import { CLUSTER_SIZE, copiesOf } from "../../nats/replica_count.ts";

const LOOK_MS = 2_000;
/** How long three brokers may take to find each other; nobody waits for it */
const FORM_MS = 60_000;
/** How long changes may wait while the streams move. A store that takes longer stays where it is */
const MOVE_MS = 5 * 60_000;
/** … of which all three brokers get this much to have everything; then two are enough, as for any message */
const ALL_COMPLETE_MS = 15_000;
/** How long the others may take to leave a cluster that shrinks. One that is away finds out when it is back */
const LEAVE_MS = 15_000;
const LEAVE_LOOK_MS = 200;
/** after the first failure; twice as long after each one that follows */
const RETRY_MS = 60_000;
const RETRY_MAX_MS = 3_600_000;
/** after one for which the streams are too large, or the network too slow */
const RETRY_SLOW_MS = 6 * 3_600_000;
/** how soon it looks again for nodes that can't be reached */
const UNREACHABLE_MS = 30_000;
/** how often it asks whether there is a cluster that it has forgotten */
const QUESTION_MS = 30_000;
/** A stop has two seconds for everything */
const CLOSE_MS = 300;
const ID_BYTES = 8;
const SECRET_BYTES = 24;

export interface Founding {
  /** `<database>-marmot`, absolute */
  readonly folder: string;
  /** machine and database, for people */
  readonly name: string;
  /** see ServerOptions */
  readonly program?: string | undefined;
  readonly registry: Registry;
  /** where other machines reach what listens there */
  addressesOf(listen: HostPort): string[];
  /**
   * Stops this node's broker, and starts it again after `move`, as a part of the cluster if the plan is ready then. All clients
   * wait meanwhile.
   */
  exchange(move: () => Promise<void>): Promise<void>;
  /** this node's broker, while it runs */
  server(): EmbeddedServer | undefined;
  /** Makes it let in whom the plan names now. */
  reload(): Promise<void>;
  /** how long a broker may be away before another one takes its place */
  readonly replaceAfterMs: number;
}

export class Founder {
  readonly #ended = new AbortController();
  readonly #running: Promise<void>;
  readonly #plans: PlanFolder;
  readonly #door: DoorFolder;
  #notBefore = 0;
  #nextQuestion = 0;
  /** attempts that failed, by the key of a node that had a part in them */
  readonly #failed = new Map<string, number>();
  #unreachable = "";
  /** all members know of the cluster */
  #isSettled = false;
  #succession: Succession | undefined;
  /** no other node has a part in an attempt any more */
  #isCalledOff = false;
  /** the offers may be others than those beside the database */
  #areOffersNew = true;

  constructor(private readonly founding: Founding, private readonly log: Log) {
    this.#plans = new PlanFolder(founding.folder);
    this.#door = new DoorFolder(founding.folder);
    if (this.#plans.isSlow) this.#notBefore = performance.now() + RETRY_SLOW_MS;
    BROKERS_KEY.watch(founding.registry, () => this.#areOffersNew = true);
    this.#running = this.#run();
  }

  async close(): Promise<void> {
    this.#ended.abort(new Error("the node stops"));
    await Promise.race([this.#running, sleep(CLOSE_MS)]);
    await this.#succession?.close();
  }

  async #run(): Promise<void> {
    const { signal } = this.#ended;
    while (await sleep(LOOK_MS, true, { signal }).catch(() => false)) {
      try {
        if (this.#plans.read()?.ready === true) await this.#keepKnown();
        else if (!await this.#comeBack()) {
          if (!this.#isCalledOff) await this.#callOff();
          if (this.#areOffersNew) await this.#noteOffers();
          if (performance.now() >= this.#notBefore) await this.#consider();
        }
      } catch (error) {
        if (!signal.aborted) this.log.debug("The cluster's brokers are not known for now", { error: String(error) });
      }
    }
  }

  /** The others may have gone on without this node's broker, and were away when it started. */
  async #comeBack(): Promise<boolean> {
    if (performance.now() < this.#nextQuestion) return false;
    this.#nextQuestion = performance.now() + QUESTION_MS;
    const { part } = await findForgotten(this.founding.folder).catch(() => undefined) ?? {};
    if (part === undefined || part === "too old") return false;
    await this.founding.exchange(() => comeBack(this.founding.folder, part, this.log));
    return true;
  }

  get #members(): string[] {
    return this.#door.members().map(({ key }) => key);
  }

  /** Tells the other brokers that the cluster is theirs, and whom they are to let in; learns which brokers there are by now. */
  async #keepKnown(): Promise<void> {
    const { addressesOf, folder, registry, reload, replaceAfterMs } = this.founding;
    const plan = this.#plans.read()!;
    const server = this.founding.server();
    const addresses = addressesOf(this.#door.settings()!.listen);
    const part = { key: plan.members[0]!.key, admitted: this.#members, server: server?.name, addresses };
    const fact = await contribute(registry, part, (fact) => {
      const isKnown = fact.cluster?.ready === true && fact.cluster.id === plan.id;
      return isKnown ? fact : { ...fact, cluster: plan };
    });
    if (JSON.stringify(fact.cluster) !== JSON.stringify(plan)) {
      this.#plans.write(fact.cluster!);
      await reload();
    }
    if (server === undefined) return;
    if (fact.single) return await this.#shrink(server);
    if (!this.#isSettled) await this.#settle(fact, folder, server);
    const options = { server, plans: this.#plans, replaceAfterMs, signal: this.#ended.signal };
    await (this.#succession ??= new Succession(options, this.log)).look(fact, registry);
  }

  /** Its former store is of no use once all members know of the cluster, and others have what it holds. */
  async #settle({ cluster, informed, size }: BrokersFact, folder: string, server: EmbeddedServer): Promise<void> {
    const others = cluster!.members.slice(1);
    if (!others.every(({ key }) => informed.includes(key))) return;
    if ((await keepCopies(server, copiesOf(cluster!.members.length, size))).length > 0) return;
    const isNew = await removeFormerStore(folder);
    this.#isSettled = true;
    if (!isNew) return;
    const fields = { with: others.map(({ name }) => name).join(", ") };
    this.log.info("Three nodes are a cluster now: any one of them may be lost", fields);
  }

  /** After an attempt that failed, or ended with this process: the others stop the brokers that they began for it. */
  async #callOff(): Promise<void> {
    const { takenOver: ids } = this.#plans;
    const by = ids.length > 0 ? await this.#ownDoor() : undefined;
    await changeFact(this.founding.registry, (before) => {
      const fact = by === undefined ? before : { ...before, over: { ids: [...ids], by } };
      const { cluster, offers } = fact;
      if (cluster === undefined) return fact;
      // the others of a cluster that was taken over are lost, and this node is none that offers
      const isTaken = ids.includes(cluster.id);
      const left = offers.filter(({ key }) => !isTaken || !cluster.members.some((member) => member.key === key));
      // one that is ready is this node's own, which has shrunk to it
      const isOver = !cluster.ready || fact.single || isTaken;
      return isOver ? { ...fact, offers: left, cluster: undefined, informed: [] } : fact;
    });
    this.#isCalledOff = true;
  }

  /** As others know this node. */
  async #ownDoor(): Promise<Offer> {
    const { folder, name, addressesOf } = this.founding;
    const { authority, listen } = this.#door.settings()!;
    return { key: await publicKeyOf(brokerFiles(folder).credentials), name, addresses: addressesOf(listen), authority };
  }

  /** Back to the broker of this node alone. */
  async #shrink(server: EmbeddedServer): Promise<void> {
    const { folder, registry } = this.founding;
    this.log.info("The cluster is to have one broker: all streams move to that of this node");
    const gathered = gatherStreams(server, this.#within(MOVE_MS)).then(() => readFact(registry));
    const { cluster, single } = await gathered.catch((error): Partial<BrokersFact> => {
      const reason = String(error);
      this.log.warn("The streams can't move to this node's broker for now; another try follows", { reason });
      return {};
    });
    // an operator may want several again
    if (cluster === undefined || single !== true) return;
    // whatever happens next, this node needs no other one when it starts
    const alone = goAlone(folder, cluster, cluster.members[0]!.key);
    // one that does not hear of it asks later
    await this.#dismiss(alone, cluster.members.slice(1)).catch(() => {});
    await this.#standAlone();
  }

  /** Resolves once the others have left, or rejects: when most have, their brokers store nothing any more. */
  async #dismiss(alone: ClusterPlan, others: readonly Offer[]): Promise<void> {
    await this.#tell(alone);
    const limit = this.#within(LEAVE_MS);
    for (let informed: readonly string[] = []; !others.every(({ key }) => informed.includes(key));) {
      await sleep(LEAVE_LOOK_MS, undefined, { signal: limit });
      ({ informed } = await readFact(this.founding.registry));
    }
  }

  async #standAlone(): Promise<void> {
    this.#ended.signal.throwIfAborted();
    await this.#succession?.close();
    [this.#succession, this.#isSettled, this.#isCalledOff] = [undefined, false, false];
    await this.founding.exchange(() => Promise.resolve());
    this.log.info("The broker of this node is the only one now");
  }

  /** For a start from an old copy of this folder: they know then whether there is a cluster. */
  async #noteOffers(): Promise<void> {
    this.#areOffersNew = false;
    ({ offers: this.#plans.offers } = await readFact(this.founding.registry));
  }

  async #consider(): Promise<void> {
    const members = this.#members;
    if (members.length < CLUSTER_SIZE - 1) return;
    const { offers, single } = await readFact(this.founding.registry);
    if (single) return;
    const usable = await this.#usable(offers.filter(({ key }) => members.includes(key)));
    if (usable === undefined) return;
    const names = usable.map(({ name }) => name).join(", ");
    try {
      this.log.info("The brokers of three nodes become a cluster", { with: names });
      await this.#grow(usable);
    } catch (error) {
      if (this.#ended.signal.aborted) return;
      for (const { key } of usable) this.#failed.set(key, this.#failuresOf({ key }) + 1);
      const failures = Math.max(...usable.map((offer) => this.#failuresOf(offer)));
      const isSlow = error instanceof TooSlowError;
      const retryMs = isSlow ? RETRY_SLOW_MS : Math.min(RETRY_MS * 2 ** (failures - 1), RETRY_MAX_MS);
      if (isSlow) this.#plans.noteSlow();
      this.#notBefore = performance.now() + retryMs;
      const reason = errorMessage(error);
      const fields = { reason, with: names, nextAttemptMinutes: retryMs / 60_000 };
      this.log.warn("The brokers of three nodes can't become a cluster for now: all stays as it is", fields);
    }
  }

  #failuresOf({ key }: Pick<Offer, "key">): number {
    return this.#failed.get(key) ?? 0;
  }

  /** @returns two that are reached from here, first those that did not fail before; undefined if there are fewer */
  async #usable(offers: readonly Offer[]): Promise<Offer[] | undefined> {
    const wanted = CLUSTER_SIZE - 1;
    if (offers.length < wanted) return undefined;
    const [usable, silent]: [Offer[], Offer[]] = [[], []];
    for (const offer of [...offers].sort((a, b) => this.#failuresOf(a) - this.#failuresOf(b))) {
      if (usable.length < wanted) (await isReachable(offer) ? usable : silent).push(offer);
    }
    this.#plans.isUnreachable = usable.length < wanted;
    if (usable.length === wanted) return usable;
    this.#notBefore = performance.now() + UNREACHABLE_MS;
    const unreachable = silent.map(({ name, addresses }) => `${name} at ${addresses.join(" or ")}`).join(", ");
    if (unreachable !== this.#unreachable) {
      const message =
        "Three nodes could be a cluster, if their doors were reached: open the port in the firewalls between";
      this.log.warn(message, { unreachable });
    }
    this.#unreachable = unreachable;
    return undefined;
  }

  async #grow(others: readonly Offer[]): Promise<void> {
    const { folder, program } = this.founding;
    const { credentials, store } = brokerFiles(folder);
    const own = await this.#ownDoor();
    const { key } = own;
    const secret = randomBytes(SECRET_BYTES).toString("base64url");
    const plan: ClusterPlan = {
      id: randomBytes(ID_BYTES).toString("hex"),
      digest: digestOf(secret),
      members: [own, ...others],
      users: [],
      ready: false,
      bytes: await bytesIn(store),
    };
    // one that was killed may still be ending
    await endLeftovers(brokerFiles(this.#plans.path), this.log);
    this.#plans.clear();
    this.#plans.write(plan);
    this.#plans.writeSecret(secret);
    await copyFile(credentials, join(this.#plans.path, "credentials"));
    const started = performance.now();
    let joined: ClusterBroker | undefined;
    try {
      this.#isCalledOff = false;
      await this.#tell(plan);
      joined = await ClusterBroker.start({ folder, key, plan, program, users: () => [] }, this.log);
      const limit = this.#within(FORM_MS);
      const formed = [joined.complete(CLUSTER_SIZE, limit), ...others.map((other) => give(other, secret, limit))];
      await inTime(Promise.all(formed), limit, `they did not find each other within ${FORM_MS / 1_000} s`);
      const ms = Math.round(performance.now() - started);
      this.log.info("The three brokers have found each other: changes wait until the streams have moved", { ms });
      await this.founding.exchange(() => this.#moveOrLeave(joined!, plan));
    } catch (error) {
      await this.#leave(joined);
      throw error;
    }
  }

  /** An attempt that failed leaves nothing behind. */
  async #leave(joined: ClusterBroker | undefined): Promise<void> {
    await joined?.stop();
    if (this.#plans.read()?.ready !== true) this.#plans.clear();
  }

  /** A move that fails is tidied up at once: the former broker may need the room. */
  async #moveOrLeave(joined: ClusterBroker, plan: ClusterPlan): Promise<void> {
    const limit = this.#within(MOVE_MS);
    try {
      await this.#move(joined, plan, limit);
    } catch (cause) {
      await this.#leave(joined);
      if (!limit.aborted || this.#ended.signal.aborted) throw cause;
      throw new TooSlowError(`the streams did not move within ${MOVE_MS / 60_000} min`, { cause });
    }
  }

  /** While this node's broker serves nobody. */
  async #move(joined: ClusterBroker, plan: ClusterPlan, limit: AbortSignal): Promise<void> {
    const { folder, program } = this.founding;
    const listen = { host: "127.0.0.1", port: await lastingPort("127.0.0.1") };
    const former = await startServer({ folder, program, listen, signal: limit }, this.log);
    const places: Place[] = [];
    try {
      for (const server of [former, joined.server]) places.push(await placeAt(server));
      const [from, to] = places;
      const started = performance.now();
      const streams = await copyStreams(from!, to!, { replicas: CLUSTER_SIZE, limitMs: MOVE_MS, signal: limit });
      const all = AbortSignal.any([limit, AbortSignal.timeout(ALL_COMPLETE_MS)]);
      await joined.complete(CLUSTER_SIZE, all).catch(() => joined.complete(CLUSTER_MAJORITY, limit));
      const ms = Math.round(performance.now() - started);
      this.log.info("The streams have moved to the cluster", { streams: streams.length, ms });
    } finally {
      await Promise.allSettled(places.map(({ connection }) => connection.close()));
      await former.stop();
    }
    // it listens elsewhere from now on; and a broker that is stopped notes where all streams are
    await joined.stop();
    this.#ended.signal.throwIfAborted();
    this.#plans.write({ ...plan, users: this.#members, ready: true });
  }

  async #tell(cluster: ClusterPlan): Promise<void> {
    await changeFact(this.founding.registry, (fact) => {
      // A new cluster has a new secret, and `servers` must list only the nodes that know it.
      return { ...fact, cluster, informed: [], servers: cluster.ready ? fact.servers : {} };
    });
  }

  #within(ms: number): AbortSignal {
    return AbortSignal.any([this.#ended.signal, AbortSignal.timeout(ms)]);
  }
}

/** @throws Error with that message when the time was over, which a signal says in other words */
async function inTime(work: Promise<unknown>, limit: AbortSignal, message: string): Promise<void> {
  try {
    await work;
  } catch (cause) {
    throw limit.aborted ? new Error(message, { cause }) : cause;
  }
}
