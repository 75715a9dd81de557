/**
 * Sees to it that a cluster has as many brokers as it is to have: another node's takes the place of one that has been away for long,
 * since as long as one of three is away, no other may be lost. The broker that leads the cluster does so.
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
/** how long a node may take to get the secret of the cluster; it is tried again */
const GIVE_MS = 30_000;
/** how often it is looked whether all streams have their copies */
const COPIES_MS = 15_000;
/** how long a broker that others do without may take to stop */
const DISMISSED_MS = 10_000;
/** how long the first broker may be silent while it holds streams: a machine may have much to do */
const HOLDER_SILENT_MS = 10_000;

export interface SuccessionOptions {
  readonly server: EmbeddedServer;
  readonly plans: PlanFolder;
  /** how long a broker may be away, ms */
  readonly replaceAfterMs: number;
  readonly signal: AbortSignal;
}

export class Succession {
  readonly #overview: Overview;
  /** by the names of brokers, on the clock of performance */
  readonly #awaySince = new Map<string, number>();
  #nextLook = 0;
  /** what no node can do: take the place of a broker, or be one more */
  #missed = "";
  #nextCopies = 0;
  /** when the first broker was there last, on the clock of performance */
  #holderSeen = performance.now();
  #nextRelease = 0;
  /** why a broker that is away can't be done without */
  #needed = "";

  constructor(private readonly options: SuccessionOptions, private readonly log: Log) {
    this.#overview = new Overview(options.server);
  }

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

  /** How long a broker may be away, ms. One that others do without has just stopped. */
  #patience(name: string, { cluster, servers }: BrokersFact): number {
    const { replaceAfterMs } = this.options;
    const [key] = Object.entries(servers).find(([, server]) => server === name) ?? [];
    const isDismissed = key !== undefined && !cluster!.members.some((member) => member.key === key);
    return isDismissed ? Math.min(DISMISSED_MS, replaceAfterMs) : replaceAfterMs;
  }

  /** The first broker holds streams that are to move to it, and may have died meanwhile. */
  async #releaseHeld(now: number): Promise<void> {
    if (now - this.#holderSeen < HOLDER_SILENT_MS || now < this.#nextRelease) return;
    this.#nextRelease = now + COPIES_MS;
    await releaseAll(this.options.server);
  }

  /** Nodes of older versions may still store things once only. */
  async #keepCopies(now: number, copies: number): Promise<void> {
    if (now < this.#nextCopies) return;
    this.#nextCopies = now + COPIES_MS;
    const weak = await keepCopies(this.options.server, copies);
    if (weak.length > 0) this.log.debug("Streams are being copied to other brokers", { streams: weak.join(", ") });
  }

  /** The streams that it stored are copied to one that is there. */
  async #release(lost: string, fact: BrokersFact, registry: Registry): Promise<void> {
    const needed = (await keepCopies(this.options.server, copiesIn(fact), lost)).join(", ");
    if (needed !== "") {
      if (needed !== this.#needed) {
        this.log.warn("The cluster can't do without a broker that is away yet: others lack what it stores", {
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
    this.log.info("The cluster does without a broker that was away for long: another one has its place", {
      away: gone?.name ?? (fact.servers[first!.key] === lost ? first!.name : lost),
    });
    // the first node has the streams' former address: when it comes back, it is one broker more
    if (gone === undefined) return;
    await leaveOut(registry, gone);
  }

  /** There are more brokers than there are to be: the node whose broker is left out stops it. */
  async #dismiss({ running, self }: ClusterView, fact: BrokersFact, registry: Registry): Promise<void> {
    const serverOf = ({ key }: Offer) => fact.servers[key] ?? "";
    const [, ...others] = fact.cluster!.members;
    const one = others.findLast((member) => serverOf(member) !== self && running.includes(serverOf(member)));
    if (one === undefined || (await keepCopies(this.options.server, fact.size, serverOf(one))).length > 0) return;
    this.log.info("The cluster does without the broker of a node: there are more than it is to have", {
      node: one.name,
    });
    await leaveOut(registry, one);
    // while it runs: of four brokers three are needed, and of three two
    await this.#overview.remove(serverOf(one));
    this.#nextCopies = 0;
  }

  /** @param lost a broker that is away; undefined when there are to be more */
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
    // first one that was asked before, by this broker or by another that led
    for (const offer of free.toSorted((a, b) => Number(isMember(b)) - Number(isMember(a)))) {
      if (!await isReachable(offer)) continue;
      if (!isMember(offer)) {
        const message = lost === undefined
          ? "Another node's broker becomes a part of the cluster"
          : "Another node's broker takes the place of one that is away for long";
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
      this.log.warn("The cluster is to have more brokers, and no other node can run one: invite one more", {
        brokers: peers.length,
        wanted: fact.size,
      });
      return;
    }
    const away = plan.members.find(({ key }) => fact.servers[key] === lost)?.name ?? lost;
    this.log.warn("A broker is away for long, and no node can take its place: invite one more", { away });
  }
}

/** Its node finds out that it has no part in the cluster any more. */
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
