/** One node of the cluster, whichever comes first, makes a snapshot from time to time, and removes the old ones. */
import type { Registry } from "../../core/broker_interface.ts";
import { clusterOf } from "../../cluster/membership.ts";
import type { Problems } from "../../core/problems.ts";
import type { Runtime } from "../../core/runtime_interface.ts";
import type { NodeStatus } from "../../state/status.ts";
import type { Store } from "../../core/store_interface.ts";
import { makeSnapshot } from "./create.ts";
import { type Manifest, readManifests, removeSnapshot } from "./manifest.ts";
import type { TableMonitor } from "./table_monitor.ts";
import { TableReports } from "./table_reports.ts";

/** in the registry */
const KEY = "snapshots";
/** How often a node looks whether a snapshot is due: a part of the time between two, at most this, ms */
const LOOK_MS = 60_000;
const LOOKS = 10;
/** A node that makes one says so again before this is over; otherwise another node makes one, ms */
const CLAIM_MS = 180_000;
/** A node that lacks changes of others leaves it to them for so many times as long */
const PATIENCE = 3;
const DEMAND_POLL_MS = 500;
/** After this many unscheduled snapshots within the window, the delay before each further one doubles. */
const UNSCHEDULED_BURST = 5;
const UNSCHEDULED_WINDOW_MS = 3_600_000;
const MIN_BACKOFF_MS = 1_000;
const MAX_BACKOFF_MS = 600_000;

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
  /** if the last snapshot was unscheduled, when the last scheduled one was begun */
  readonly scheduledAt?: number | undefined;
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
  /** set for a backup store, but not for the broker's snapshot cache */
  readonly monitor?: Pick<TableMonitor, "demand" | "refresh">;
  /** resolves once the changes committed so far have been read back from the stream */
  settled?(): Promise<void>;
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
  /** if the claimed snapshot is unscheduled, when the last scheduled one was begun */
  private scheduledAt: number | undefined;
  /** monotonic times of recent attempts at unscheduled snapshots */
  private attempts: number[] = [];
  /** when this node first read each of the registry's current timestamps */
  private readonly firstSeen = new Map<string, { readonly stamp: number; readonly at: number }>();

  constructor(
    protected readonly plan: SnapshotPlan,
    protected readonly registry: Registry,
    protected readonly around: Surroundings,
  ) {}

  async keep(): Promise<void> {
    const { signal } = this.around;
    const { over, failed } = this.outcome();
    while (!signal.aborted) {
      try {
        if (await this.isMine()) await this.make();
        over();
      } catch (error) {
        if (!signal.aborted) failed(error instanceof Error ? error : new Error(String(error)));
      }
      await this.waitForNextCheck();
    }
  }

  private get checkIntervalMs(): number {
    return Math.min(LOOK_MS, this.plan.everyMs / LOOKS);
  }

  private async waitForNextCheck(): Promise<void> {
    const { runtime: { clock }, signal, monitor } = this.around;
    const step = Math.min(this.checkIntervalMs, monitor === undefined ? Infinity : DEMAND_POLL_MS);
    for (let left = this.checkIntervalMs; left > 0 && !signal.aborted; left -= step) {
      await clock.sleep(Math.min(step, left), signal).catch(() => {/* it ends */});
      if (this.isPromptDue()) return;
    }
  }

  /** Backs off so that an application that runs DDL all the time does not cause continuous snapshots. */
  private isPromptDue(): boolean {
    const now = this.around.runtime.clock.now();
    this.attempts = this.attempts.filter((time) => now - time < UNSCHEDULED_WINDOW_MS);
    const backoffMs = Math.min(MAX_BACKOFF_MS, MIN_BACKOFF_MS * 2 ** (this.attempts.length - UNSCHEDULED_BURST));
    return this.around.monitor?.demand === "prompt" && now - (this.attempts.at(-1) ?? -Infinity) >= backoffMs;
  }

  /** Corrects a timestamp from a fast clock: the event cannot have happened after this node first read about it. */
  private clamp(event: "snapshot" | "claim", stamp: number): number {
    if (this.firstSeen.get(event)?.stamp !== stamp) this.firstSeen.set(event, { stamp, at: Date.now() });
    return Math.min(stamp, this.firstSeen.get(event)!.at);
  }

  /** Favors a node with rows that the last snapshot lacks, and then the node that took that snapshot. */
  private scheduleOffsetMs(tookLast: boolean): number {
    const { monitor } = this.around;
    if (monitor === undefined || tookLast) return 0;
    return monitor.demand === "none" ? this.checkIntervalMs : -this.checkIntervalMs;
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
    const { monitor } = this.around;
    // Another node's snapshot may already include the change.
    if (this.isPromptDue()) await monitor?.refresh();
    const isPrompt = this.isPromptDue();
    const hasUnarchived = monitor !== undefined && monitor.demand !== "none";
    const due = this.plan.everyMs * (parked.length > 0 ? PATIENCE : 1);
    const now = Date.now();
    const text = await this.registry.change!(this.key, (text) => {
      const known = parse(text);
      const isClaimed = known.claim !== undefined && known.claim.node !== node &&
        this.clamp("claim", known.claim.until - CLAIM_MS) + CLAIM_MS > now;
      const isSame = !hasUnarchived && shards.every(({ cursor }, shard) => cursor === known.positions[shard]);
      const last = this.clamp("snapshot", isLost ? this.newestThere : known.scheduledAt ?? known.time);
      // a new store gets its first one at once; nodes may have different stores by mistake, and then each has its own time
      const isDue = now - last >= due + this.scheduleOffsetMs(known.node === node);
      const isWanted = known.isWanted === true && Math.abs(now - known.time) >= this.plan.everyMs / LOOKS;
      const wasClockSetBack = known.node === node && known.time > now;
      const isScheduled = isWanted || wasClockSetBack || (isDue && (!isSame || isLost));
      if (isClaimed || !(isScheduled || isPrompt)) return undefined;
      this.scheduledAt = isScheduled ? undefined : last;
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
    const isPrompt = this.isPromptDue();
    const made = new AbortController();
    const claiming = this.claimOn(AbortSignal.any([signal, made.signal]));
    try {
      const { store } = this.plan;
      const { scheduledAt, isGentle } = this;
      // Changes captured before a table was replaced must not be replayed over its new rows.
      await this.around.settled?.();
      const manifest = await makeSnapshot({
        dbPath,
        store,
        runtime,
        signal,
        isGentle,
        unscheduled: scheduledAt !== undefined,
      });
      const { id, bytes, stored } = manifest;
      const known: Known = { ...await this.factOf(manifest), scheduledAt };
      made.abort();
      await claiming;
      await this.registry.change!(this.key, () => JSON.stringify(known));
      problems.recordEvent("snapshotStored", { id, store: store.description, bytes, stored });
      await this.around.monitor?.refresh();
      await this.removeOld(manifest);
      return manifest;
    } finally {
      if (isPrompt) this.attempts.push(runtime.clock.now());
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
    // Unscheduled snapshots are counted separately, so that migrations do not shorten the history.
    const scheduled = own.filter(({ unscheduled }) => !unscheduled).slice(-keep);
    const unscheduled = own.filter(({ id, unscheduled }) => unscheduled && id > (scheduled[0]?.id ?? "")).slice(-keep);
    const kept = [newest, ...scheduled, ...unscheduled].filter(({ time }) => Date.parse(time) >= late);
    for (const { id } of own) if (!kept.some((one) => one.id === id)) await removeSnapshot(store, id, signal);
    if (this.around.monitor === undefined || newest.cluster === null) return;
    await new TableReports(store, newest.cluster, signal).prune(Math.min(...kept.map(({ time }) => Date.parse(time))));
  }
}

export function parse(text: string | undefined): Known {
  return text === undefined ? NEVER : JSON.parse(text);
}
