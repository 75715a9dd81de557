/**
 * Migrates the seed node's standalone broker to a cluster of three once two candidates are available, and shrinks the
 * cluster on request. The standalone store remains authoritative until all streams are copied, and any failure falls
 * back to it. Atomically writing the plan with `ready` set commits the migration.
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
/** The time limit for the three brokers to connect to each other. Replication continues during this time. */
const FORM_MS = 60_000;
/** The longest time that replication may pause for the migration. If it takes longer, the broker stays standalone. */
const MOVE_MS = 5 * 60_000;
/** How long to wait for all three replicas after the copy. After that, a quorum is sufficient, as for any message. */
const ALL_COMPLETE_MS = 15_000;
/** How long to wait for members to leave a shrinking cluster. An offline member finds out when it returns. */
const LEAVE_MS = 15_000;
const LEAVE_LOOK_MS = 200;
/** The delay after the first failed attempt. It doubles after each further failure. */
const RETRY_MS = 60_000;
const RETRY_MAX_MS = 3_600_000;
/** The delay after an attempt that failed because the streams are too large or the network is too slow. */
const RETRY_SLOW_MS = 6 * 3_600_000;
/** The delay before unreachable candidates are probed again. */
const UNREACHABLE_MS = 30_000;
/** How often to check for an existing cluster that this node has no record of. */
const QUESTION_MS = 30_000;
/** The node's whole shutdown must fit in two seconds. */
const CLOSE_MS = 300;
const ID_BYTES = 8;
const SECRET_BYTES = 24;

export interface Founding {
  /** The absolute path of the data directory, `<database>-marmot`. */
  readonly folder: string;
  /** The host name and database path, for display. */
  readonly name: string;
  /** The path of the nats-server binary (--nats-server). */
  readonly program?: string | undefined;
  readonly registry: Registry;
  /** Returns the addresses at which other machines can reach a listener. */
  addressesOf(listen: HostPort): string[];
  /**
   * Stops this node's broker, runs `whileStopped` and starts the broker again. It starts as a cluster member if the
   * plan is ready by then. Clients wait until it is back.
   */
  exchange(move: () => Promise<void>): Promise<void>;
  /** Returns this node's broker, if it is running. */
  server(): EmbeddedServer | undefined;
  /** Makes the broker accept the users in the current plan. */
  reload(): Promise<void>;
  /** How long a broker may be offline before it is replaced. */
  readonly replaceAfterMs: number;
}

export class Founder {
  readonly #ended = new AbortController();
  readonly #running: Promise<void>;
  readonly #plans: PlanFolder;
  readonly #door: DoorFolder;
  #notBefore = 0;
  #nextQuestion = 0;
  /** The number of failed attempts, by the public nkey of each candidate involved. */
  readonly #failed = new Map<string, number>();
  #unreachable = "";
  /** True once all members know the cluster and the standalone store has been deleted. */
  #isSettled = false;
  #succession: Succession | undefined;
  /** True once any abandoned plan has been removed from the registry. */
  #isCalledOff = false;
  /** True if the candidates in the registry may differ from the stored copy. */
  #areOffersNew = true;

  constructor(private readonly founding: Founding, private readonly log: Log) {
    this.#plans = new PlanFolder(founding.folder);
    this.#door = new DoorFolder(founding.folder);
    if (this.#plans.isSlow) this.#notBefore = performance.now() + RETRY_SLOW_MS;
    BROKERS_KEY.watch(founding.registry, () => this.#areOffersNew = true);
    this.#running = this.#run();
  }

  async close(): Promise<void> {
    this.#ended.abort(new Error("the node is stopping"));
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
        if (!signal.aborted) this.log.debug("cannot reconcile broker cluster topology", { error: String(error) });
      }
    }
  }

  /**
   * Rejoins a cluster that this node has no record of, and returns true if it did. This is checked periodically,
   * because the other members may have been offline at startup.
   */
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

  /** Publishes the ready plan and this node's members, stores any changes to the plan, and maintains the cluster. */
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

  /** Deletes the standalone store once all members know the cluster and the streams are sufficiently replicated. */
  async #settle({ cluster, informed, size }: BrokersFact, folder: string, server: EmbeddedServer): Promise<void> {
    const others = cluster!.members.slice(1);
    if (!others.every(({ key }) => informed.includes(key))) return;
    if ((await keepCopies(server, copiesOf(cluster!.members.length, size))).length > 0) return;
    const isNew = await removeFormerStore(folder);
    this.#isSettled = true;
    if (!isNew) return;
    const fields = { with: others.map(({ name }) => name).join(", ") };
    this.log.info("broker cluster formed; it tolerates the loss of any one node", fields);
  }

  /** Removes a failed, interrupted or dissolved plan from the registry, so that its members stop their brokers. */
  async #callOff(): Promise<void> {
    const { takenOver: ids } = this.#plans;
    const by = ids.length > 0 ? await this.#ownDoor() : undefined;
    await changeFact(this.founding.registry, (before) => {
      const fact = by === undefined ? before : { ...before, over: { ids: [...ids], by } };
      const { cluster, offers } = fact;
      if (cluster === undefined) return fact;
      // After a takeover, the former members are presumed lost, and this node is no longer a candidate.
      const isTaken = ids.includes(cluster.id);
      const left = offers.filter(({ key }) => !isTaken || !cluster.members.some((member) => member.key === key));
      // A ready plan is obsolete only if the cluster was shrunk to this node or taken over by it.
      const isOver = !cluster.ready || fact.single || isTaken;
      return isOver ? { ...fact, offers: left, cluster: undefined, informed: [] } : fact;
    });
    this.#isCalledOff = true;
  }

  /** Returns this node's entry for a plan's member list. */
  async #ownDoor(): Promise<Offer> {
    const { folder, name, addressesOf } = this.founding;
    const { authority, listen } = this.#door.settings()!;
    return { key: await publicKeyOf(brokerFiles(folder).credentials), name, addresses: addressesOf(listen), authority };
  }

  /** Reduces the cluster to this node's broker. */
  async #shrink(server: EmbeddedServer): Promise<void> {
    const { folder, registry } = this.founding;
    this.log.info("shrinking the cluster to one broker; moving all streams to this node");
    const gathered = gatherStreams(server, this.#within(MOVE_MS)).then(() => readFact(registry));
    const { cluster, single } = await gathered.catch((error): Partial<BrokersFact> => {
      const reason = String(error);
      this.log.warn("cannot move the streams to this node's broker; retrying", { reason });
      return {};
    });
    // The move failed, or an operator has requested a cluster again.
    if (cluster === undefined || single !== true) return;
    // From this point, the node can start alone even after a crash.
    const alone = goAlone(folder, cluster, cluster.members[0]!.key);
    // A member that misses this update learns of it from the gateways later.
    await this.#dismiss(alone, cluster.members.slice(1)).catch(() => {});
    await this.#standAlone();
  }

  /**
   * Publishes the reduced plan and waits until the other members have acknowledged it. This may reject, because their
   * brokers lose quorum once most of them have left.
   */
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
    this.log.info("cluster shrunk; this node now runs the only broker");
  }

  /** Stores the candidates, so that a node restored from a copy of this directory can query them for a cluster. */
  async #noteOffers(): Promise<void> {
    this.#areOffersNew = false;
    ({ offers: this.#plans.offers } = await readFact(this.founding.registry));
  }

  /** Tries to form a cluster if enough candidates are reachable, and schedules a retry if that fails. */
  async #consider(): Promise<void> {
    const members = this.#members;
    if (members.length < CLUSTER_SIZE - 1) return;
    const { offers, single } = await readFact(this.founding.registry);
    if (single) return;
    const usable = await this.#usable(offers.filter(({ key }) => members.includes(key)));
    if (usable === undefined) return;
    const names = usable.map(({ name }) => name).join(", ");
    try {
      this.log.info("forming a three-broker cluster", { with: names });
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
      this.log.warn("cannot form a broker cluster; continuing with a single broker", fields);
    }
  }

  #failuresOf({ key }: Pick<Offer, "key">): number {
    return this.#failed.get(key) ?? 0;
  }

  /**
   * Returns two reachable candidates, preferring those with fewer failed attempts, or undefined if there are too few.
   */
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
      const message = "cannot form a broker cluster because gateways are unreachable; open their port in the firewall";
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
    // An orphaned broker from an earlier attempt may still be running.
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
      await inTime(Promise.all(formed), limit, `the brokers did not reach each other within ${FORM_MS / 1_000} s`);
      const ms = Math.round(performance.now() - started);
      this.log.info("broker routes established; pausing replication to migrate the streams", { ms });
      await this.founding.exchange(() => this.#moveOrLeave(joined!, plan));
    } catch (error) {
      await this.#leave(joined);
      throw error;
    }
  }

  /** Stops the new broker and deletes the files of a failed attempt. */
  async #leave(joined: ClusterBroker | undefined): Promise<void> {
    await joined?.stop();
    if (this.#plans.read()?.ready !== true) this.#plans.clear();
  }

  /**
   * Migrates the streams. A failure is cleaned up immediately, because the standalone broker may need the disk space.
   */
  async #moveOrLeave(joined: ClusterBroker, plan: ClusterPlan): Promise<void> {
    const limit = this.#within(MOVE_MS);
    try {
      await this.#move(joined, plan, limit);
    } catch (cause) {
      await this.#leave(joined);
      if (!limit.aborted || this.#ended.signal.aborted) throw cause;
      throw new TooSlowError(`the stream migration did not finish within ${MOVE_MS / 60_000} min`, { cause });
    }
  }

  /** Copies the streams from the standalone broker, which runs on a private port, and then marks the plan ready. */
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
      this.log.info("streams migrated to the cluster", { streams: streams.length, ms });
    } finally {
      await Promise.allSettled(places.map(({ connection }) => connection.close()));
      await former.stop();
    }
    // The new broker must restart on the clients' address. A clean stop also persists the stream assignments.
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

/** Awaits `work`. If it fails after the deadline, throws an error with `message` instead of the generic abort error. */
async function inTime(work: Promise<unknown>, limit: AbortSignal, message: string): Promise<void> {
  try {
    await work;
  } catch (cause) {
    throw limit.aborted ? new Error(message, { cause }) : cause;
  }
}
