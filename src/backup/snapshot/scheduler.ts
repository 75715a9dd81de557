/** One node of the cluster, whichever comes first, makes a snapshot from time to time, and removes the old ones. */
import type { Registry } from "../../core/broker_interface.ts";
import { clusterOf } from "../../cluster/membership.ts";
import type { Problems } from "../../core/problems.ts";
import type { Runtime } from "../../core/runtime_interface.ts";
import type { NodeStatus } from "../../state/status.ts";
import type { Store } from "../../core/store_interface.ts";
import { makeSnapshot } from "./create.ts";
import { type Manifest, readManifests, removeSnapshot } from "./manifest.ts";

/** in the registry */
const KEY = "snapshots";
/** How often a node looks whether a snapshot is due: a part of the time between two, at most this, ms */
const LOOK_MS = 60_000;
const LOOKS = 10;
/** A node that makes one says so again before this is over; otherwise another node makes one, ms */
const CLAIM_MS = 180_000;
/** A node that lacks changes of others leaves it to them for so many times as long */
const PATIENCE = 3;
const MADE = "a snapshot was stored";

export interface SnapshotPlan {
  readonly store: Store;
  readonly everyMs: number;
  /** how many stay */
  readonly keep: number;
  readonly maxAgeMs?: number | undefined;
}

/** What the registry says. Times are those of the nodes' clocks, ms since 1970. */
export interface Known {
  /** none before the first */
  readonly id?: string;
  /** id of the node that made it */
  readonly node?: string;
  /** where it is, without secrets; older nodes don't say it */
  readonly store?: string;
  /** when the last one was begun */
  readonly time: number;
  /** what the node that made it had applied then */
  readonly positions: readonly number[];
  /** bytes that it takes in the store, and that the streams had then */
  readonly stored?: number;
  readonly streamed?: number;
  /** the store lacks what changes could be added to: the next one is to come soon */
  readonly isWanted?: true;
  /** who makes one now, and until when nobody else does */
  readonly claim?: { readonly node: string; readonly until: number };
}

export const NEVER: Known = { time: 0, positions: [] };

export interface Surroundings {
  readonly dbPath: string;
  readonly runtime: Runtime;
  readonly problems: Problems;
  readonly signal: AbortSignal;
  status(): Pick<NodeStatus, "id" | "connected" | "shards" | "parked">;
}

/** Until the signal is aborted. A registry that knows no facts gives no turns: then nobody makes any. */
export async function keepSnapshots(plan: SnapshotPlan, registry: Registry, node: Surroundings): Promise<void> {
  if (registry.change !== undefined) await new SnapshotKeeper(plan, registry, node).keep();
}

/** Which node made the last one, when, and where it is; the store itself need not be asked. */
export interface Made extends Pick<Manifest, "node" | "time"> {
  readonly store: string;
}

/** @returns undefined before the first */
export async function lastMade(registry: Registry): Promise<Made | undefined> {
  const { node, time, store = "the store" } = parse(await registry.change?.(KEY, () => undefined));
  return node === undefined ? undefined : { node, time: new Date(time).toISOString(), store };
}

/** Asks the nodes for the next one soon. @returns whether one was made before */
export async function wantSnapshot(registry: Registry): Promise<boolean> {
  const text = await registry.change!(KEY, (text) => {
    const known = parse(text);
    return known.id === undefined || known.isWanted ? undefined : JSON.stringify({ ...known, isWanted: true });
  });
  return parse(text).id !== undefined;
}

export class SnapshotKeeper {
  /** in the registry */
  protected readonly key: string = KEY;
  /** see SnapshotOptions */
  protected readonly isGentle: boolean = false;
  private lookedAt = -Infinity;
  /** when the newest one of this cluster in the store was made, as it was looked last; 0 where there is none */
  private newestThere = 0;

  constructor(
    protected readonly plan: SnapshotPlan,
    protected readonly registry: Registry,
    protected readonly around: Surroundings,
  ) {}

  async keep(): Promise<void> {
    const { runtime: { clock }, signal } = this.around;
    const { over, failed } = this.outcome();
    const pause = Math.min(LOOK_MS, this.plan.everyMs / LOOKS);
    while (!signal.aborted) {
      try {
        if (await this.isMine()) await this.make();
        over();
      } catch (error) {
        if (!signal.aborted) failed(error instanceof Error ? error : new Error(String(error)));
      }
      await clock.sleep(pause, signal).catch(() => {/* it ends */});
    }
  }

  /** Whom it is told when none can be made. */
  protected outcome(): { over(): void; failed(error: Error): void } {
    const says = "no snapshot can be stored";
    const failing = this.around.problems.cause({ subject: "node", says, warnsOnly: true });
    return { over: () => failing.over(), failed: ({ message }) => failing.met(message) };
  }

  /** Claims the next one, if it is due and nobody makes it. */
  protected async isMine(): Promise<boolean> {
    const { id: node, connected, shards, parked } = this.around.status();
    if (!connected || shards.some(({ stopped }) => stopped !== null)) return false;
    const isLost = await this.lacksLast();
    const due = this.plan.everyMs * (parked.length > 0 ? PATIENCE : 1);
    const now = Date.now();
    const text = await this.registry.change!(this.key, (text) => {
      const known = parse(text);
      const isClaimed = known.claim !== undefined && known.claim.until > now && known.claim.node !== node;
      const isSame = shards.every(({ cursor }, shard) => cursor === known.positions[shard]);
      // a new store gets its first one at once; nodes may have different stores by mistake, and then each has its own time
      const isDue = now - (isLost ? this.newestThere : known.time) >= due;
      const isWanted = known.isWanted === true && now - known.time >= this.plan.everyMs / LOOKS;
      if (isClaimed || !isWanted && (isSame && !isLost || !isDue)) return undefined;
      return JSON.stringify({ ...known, claim: { node, until: now + CLAIM_MS } } satisfies Known);
    });
    const { claim } = parse(text);
    return claim?.node === node && claim.until === now + CLAIM_MS;
  }

  /**
   * Whether the last snapshot is gone: the store may have been emptied, or be another one. Asked once between two snapshots,
   * unless one is wanted.
   */
  protected async lacksLast(): Promise<boolean> {
    const { dbPath, runtime: { clock }, signal } = this.around;
    const known = parse(await this.registry.change!(this.key, () => undefined));
    if (!known.isWanted && clock.now() - this.lookedAt < this.plan.everyMs) return false;
    const { manifests } = await readManifests(this.plan.store, signal);
    if (known.id !== undefined && !manifests.some(({ id }) => id === known.id)) {
      const cluster = clusterOf(dbPath);
      const newest = manifests.findLast((manifest) => manifest.cluster === cluster);
      this.newestThere = newest === undefined ? 0 : Date.parse(newest.time);
      return true;
    }
    this.lookedAt = clock.now();
    return false;
  }

  protected async make(): Promise<Manifest> {
    const { dbPath, runtime, problems, signal } = this.around;
    const made = new AbortController();
    const claiming = this.claimOn(AbortSignal.any([signal, made.signal]));
    try {
      const { store } = this.plan;
      const manifest = await makeSnapshot({ dbPath, store, runtime, signal, isGentle: this.isGentle });
      const { id, bytes, stored } = manifest;
      const known = await this.factOf(manifest);
      made.abort();
      await claiming;
      await this.registry.change!(this.key, () => JSON.stringify(known));
      problems.happened("info", MADE, { id, store: store.description, bytes, stored });
      await this.removeOld(manifest);
      return manifest;
    } finally {
      made.abort();
      await claiming;
    }
  }

  protected factOf({ id, node, time, positions }: Manifest): Promise<Known> {
    return Promise.resolve({ id, node, time: Date.parse(time), positions, store: this.plan.store.description });
  }

  private async claimOn(signal: AbortSignal): Promise<void> {
    const { clock, log } = this.around.runtime;
    while (!signal.aborted) {
      await clock.sleep(CLAIM_MS / 3, signal).catch(() => {/* it is made */});
      if (signal.aborted) return;
      const claim = { node: this.around.status().id, until: Date.now() + CLAIM_MS };
      await this.registry.change!(this.key, (text) => JSON.stringify({ ...parse(text), claim } satisfies Known))
        .catch((error) => log.debug("a snapshot is not claimed for now", { error: String(error) }));
    }
  }

  private async removeOld(newest: Manifest): Promise<void> {
    const { store, keep, maxAgeMs = Infinity } = this.plan;
    const { signal } = this.around;
    // another cluster may use the store, too
    const own = (await readManifests(store, signal)).manifests.filter(({ cluster }) => cluster === newest.cluster);
    const late = Date.parse(newest.time) - maxAgeMs;
    const old = own.filter(({ id, time }, place) =>
      id !== newest.id && (place < own.length - keep || Date.parse(time) < late)
    );
    for (const { id } of old) await removeSnapshot(store, id, signal);
  }
}

export function parse(text: string | undefined): Known {
  return text === undefined ? NEVER : JSON.parse(text);
}
