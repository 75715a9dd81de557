/**
 * Keeps an automatic cluster at its target size. A broker that stays offline is replaced by a candidate, because a
 * cluster of three with one broker down cannot tolerate another failure. Only the metadata leader acts.
 */
import type { Registry } from "../../core/broker_interface.ts";
import type { Log } from "../../core/runtime_interface.ts";
import { brokerFiles } from "../server/files.ts";
import { type ClusterView, Overview } from "../server/cluster_view.ts";
import type { EmbeddedServer } from "../server/supervisor.ts";
import { keepCopies, releaseAll } from "./replica_count.ts";
import { give, isReachable } from "./candidates.ts";
import {
  type BrokersFact,
  changeFact,
  type ClusterPlan,
  type Offer,
  type PlanFolder,
} from "../server/cluster_topology.ts";
import { bytesIn } from "./disk_space_check.ts";
import { copiesOf } from "../../nats/replica_count.ts";

const LOOK_MS = 3_000;
/** The time limit for delivering the cluster secret. A later check tries again. */
const GIVE_MS = 30_000;
/** How often the streams' replica counts are checked. */
const COPIES_MS = 15_000;
/** How long a broker that was dropped from the plan may be offline before it is removed. */
const DISMISSED_MS = 10_000;
/** How long the seed may be unresponsive before its paused streams are resumed. It may only be overloaded. */
const HOLDER_SILENT_MS = 10_000;

export interface SuccessionOptions {
  readonly server: EmbeddedServer;
  readonly plans: PlanFolder;
  /** How long a broker may be offline before it is replaced. */
  readonly replaceAfterMs: number;
  readonly signal: AbortSignal;
}

export class Succession {
  readonly #overview: Overview;
  /** The `performance.now()` time at which each broker was first seen offline, by server name. */
  readonly #awaySince = new Map<string, number>();
  #nextLook = 0;
  /** The last logged vacancy: the name of the broker to replace, or the target size. */
  #missed = "";
  #nextCopies = 0;
  /** The `performance.now()` time at which the seed's broker was last seen. */
  #holderSeen = performance.now();
  #nextRelease = 0;
  /** The last logged streams that prevent the removal of an offline broker. */
  #needed = "";

  constructor(private readonly options: SuccessionOptions, private readonly log: Log) {
    this.#overview = new Overview(options.server);
  }

  /** Performs at most one membership change. Does nothing unless this broker is the metadata leader. */
  async look(fact: BrokersFact, registry: Registry): Promise<void> {
    const now = performance.now();
    if (now < this.#nextLook) return;
    this.#nextLook = now + LOOK_MS;
    const view = await this.#overview.look(false);
    const isLeader = view.leader === view.self;
    if (!isLeader || view.running.includes(fact.servers[fact.cluster!.members[0]!.key] ?? "")) this.#holderSeen = now;
    if (!isLeader) return this.#awaySince.clear();
    await this.#releaseHeld(now);
    if (fact.single) return;
    const away = view.peers.filter((name) => !view.running.includes(name));
    for (const name of this.#awaySince.keys()) if (!away.includes(name)) this.#awaySince.delete(name);
    for (const name of away) this.#awaySince.set(name, this.#awaySince.get(name) ?? now);
    const there = view.peers.filter((name) => view.running.includes(name));
    const copies = copiesIn(fact);
    if (there.length >= copies) await this.#keepCopies(now, copies);
    const lost = away.find((name) => now - this.#awaySince.get(name)! >= this.#patience(name, fact));
    if (lost !== undefined && there.length >= fact.size) await this.#release(lost, fact, registry);
    else if (lost !== undefined || view.peers.length < fact.size) await this.#summon(lost, view, fact, registry);
    else if (away.length === 0 && there.length > fact.size) await this.#dismiss(view, fact, registry);
  }

  async close(): Promise<void> {
    await this.#overview.close();
  }

  /** Returns how long a broker may be offline, in milliseconds. One that was dropped from the plan will not return. */
  #patience(name: string, { cluster, servers }: BrokersFact): number {
    const { replaceAfterMs } = this.options;
    const [key] = Object.entries(servers).find(([, server]) => server === name) ?? [];
    const isDismissed = key !== undefined && !cluster!.members.some((member) => member.key === key);
    return isDismissed ? Math.min(DISMISSED_MS, replaceAfterMs) : replaceAfterMs;
  }

  /** Resumes streams that the seed paused for a shrink, if the seed appears to have died. */
  async #releaseHeld(now: number): Promise<void> {
    if (now - this.#holderSeen < HOLDER_SILENT_MS || now < this.#nextRelease) return;
    this.#nextRelease = now + COPIES_MS;
    await releaseAll(this.options.server);
  }

  /** Restores the streams' replica counts, because nodes of older versions may still create unreplicated streams. */
  async #keepCopies(now: number, copies: number): Promise<void> {
    if (now < this.#nextCopies) return;
    this.#nextCopies = now + COPIES_MS;
    const weak = await keepCopies(this.options.server, copies);
    if (weak.length > 0) this.log.debug("replicating streams to other brokers", { streams: weak.join(", ") });
  }

  /** Removes an offline broker once the other brokers hold its data. nats-server then reassigns its replicas. */
  async #release(lost: string, fact: BrokersFact, registry: Registry): Promise<void> {
    const needed = (await keepCopies(this.options.server, copiesIn(fact), lost)).join(", ");
    if (needed !== "") {
      if (needed !== this.#needed) {
        this.log.warn("cannot remove the offline broker yet; other brokers lack its data", {
          streams: needed,
        });
      }
      this.#needed = needed;
      return;
    }
    this.#needed = "";
    await this.#overview.remove(lost);
    const [first, ...others] = fact.cluster!.members;
    const gone = others.find(({ key }) => fact.servers[key] === lost);
    this.log.info("offline broker replaced and removed from the cluster", {
      away: gone?.name ?? (fact.servers[first!.key] === lost ? first!.name : lost),
    });
    // The seed stays in the plan, because clients may depend on its address. It rejoins as an additional broker.
    if (gone === undefined) return;
    await leaveOut(registry, gone);
  }

  /** Removes one broker from a cluster that exceeds its target size. Its node then stops it. */
  async #dismiss({ running, self }: ClusterView, fact: BrokersFact, registry: Registry): Promise<void> {
    const serverOf = ({ key }: Offer) => fact.servers[key] ?? "";
    const [, ...others] = fact.cluster!.members;
    const one = others.findLast((member) => serverOf(member) !== self && running.includes(serverOf(member)));
    if (one === undefined || (await keepCopies(this.options.server, fact.size, serverOf(one))).length > 0) return;
    this.log.info("cluster exceeds its target size; removing a broker", {
      node: one.name,
    });
    await leaveOut(registry, one);
    // Remove the broker while it is running, because four brokers need a quorum of three, whereas three need two.
    await this.#overview.remove(serverOf(one));
    this.#nextCopies = 0;
  }

  /**
   * Adds a reachable candidate to the plan and sends it the cluster secret.
   * @param lost the offline broker to replace, or undefined if the cluster is growing
   */
  async #summon(
    lost: string | undefined,
    { peers }: ClusterView,
    fact: BrokersFact,
    registry: Registry,
  ): Promise<void> {
    const { plans, signal } = this.options;
    const plan = fact.cluster!;
    const isMember = ({ key }: Offer) => plan.members.some((member) => member.key === key);
    const free = fact.offers.filter(({ key }) => !peers.includes(fact.servers[key] ?? ""));
    // Prefer a candidate that this or a previous leader has already added to the plan.
    for (const offer of free.toSorted((a, b) => Number(isMember(b)) - Number(isMember(a)))) {
      if (!await isReachable(offer)) continue;
      if (!isMember(offer)) {
        const message = lost === undefined ? "adding a broker to the cluster" : "replacing an offline broker";
        this.log.info(message, { node: offer.name });
        const bytes = await bytesIn(brokerFiles(plans.path).store);
        await changeCluster(registry, (cluster) => ({ ...cluster, members: [...cluster.members, offer], bytes }));
      }
      await give(offer, plans.secret(plan)!, AbortSignal.any([signal, AbortSignal.timeout(GIVE_MS)]));
      return;
    }
    const missed = lost ?? String(fact.size);
    if (missed === this.#missed) return;
    this.#missed = missed;
    if (lost === undefined) {
      this.log.warn("cluster is below its target size and no other node can run a broker; invite another node", {
        brokers: peers.length,
        wanted: fact.size,
      });
      return;
    }
    const away = plan.members.find(({ key }) => fact.servers[key] === lost)?.name ?? lost;
    this.log.warn("no node can replace the offline broker; invite another node", { away });
  }
}

/** Removes a node from the plan, which tells the node to stop its broker. */
async function leaveOut(registry: Registry, { key }: Offer): Promise<void> {
  await changeCluster(registry, (cluster) => {
    return { ...cluster, members: cluster.members.filter((member) => member.key !== key) };
  });
}

function copiesIn({ cluster, size }: BrokersFact): number {
  return copiesOf(cluster!.members.length, size);
}

async function changeCluster(registry: Registry, change: (cluster: ClusterPlan) => ClusterPlan): Promise<void> {
  await changeFact(registry, (fact) => {
    return fact.cluster === undefined ? fact : { ...fact, cluster: change(fact.cluster) };
  });
}
