/** Schedules snapshots and removes expired ones. A registry lease selects the node that takes each snapshot. */
import type { Registry } from "../../core/broker_interface.ts";
import { clusterOf } from "../../cluster/membership.ts";
import type { Problems } from "../../core/problems.ts";
import type { Runtime } from "../../core/runtime_interface.ts";
import type { NodeStatus } from "../../state/status.ts";
import type { Store } from "../../core/store_interface.ts";
import { type Heartbeat, withHeartbeat } from "../../core/heartbeat.ts";
import { jsonKey, type RegistryKey, supportsKeys } from "../../core/registry_client.ts";
import { type Claim, TaskLease, TimestampClamp } from "../../core/task_lease.ts";
import { makeSnapshot } from "./create.ts";
import { type Manifest, readManifests, removeSnapshot } from "./manifest.ts";
import type { TableMonitor } from "./table_monitor.ts";
import { TableReports } from "./table_reports.ts";

/** Nodes check for a due snapshot CHECKS_PER_INTERVAL times per snapshot interval, and at least this often. */
const LOOK_MS = 60_000;
const LOOKS = 10;
/** Another node takes the snapshot if the lease is not renewed within this time. */
const CLAIM_MS = 180_000;
/** A node with parked changes waits this many intervals, so that a node with complete data goes first. */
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
  /** The number of snapshots to retain. Unscheduled snapshots are counted separately. */
  readonly keep: number;
  readonly maxAgeMs?: number | undefined;
}

/**
 * The registry entry for the last snapshot. The property names are part of the stored format. Times come from the
 * nodes' clocks and are in milliseconds since the epoch.
 */
export interface Known {
  /** The snapshot's ID. Absent before the first snapshot. */
  readonly id?: string;
  /** The ID of the node that took the snapshot. */
  readonly node?: string;
  /** The store's address, without credentials. Older versions omit it. */
  readonly store?: string;
  /** When the snapshot was started. */
  readonly time: number;
  /** If the snapshot was unscheduled, when the last scheduled snapshot was started. */
  readonly scheduledAt?: number | undefined;
  /** The last sequence on each shard that the snapshot includes. */
  readonly positions: readonly number[];
  /** The size in bytes of the stored snapshot (`stored`) and of the streams when it was taken (`streamed`). */
  readonly stored?: number;
  readonly streamed?: number;
  /** Requests an early snapshot, for example because the archive has no snapshot to start from. */
  readonly isWanted?: true;
  /** The lease held by the node that is currently taking a snapshot. */
  readonly claim?: Claim;
}

export const NEVER: Known = { time: 0, positions: [] };
const KEY = jsonKey("snapshots", NEVER);

export interface Surroundings {
  readonly dbPath: string;
  readonly runtime: Runtime;
  readonly problems: Problems;
  readonly signal: AbortSignal;
  status(): Pick<NodeStatus, "id" | "connected" | "shards" | "parked">;
  /** Set for a backup store, but not for the broker's snapshot cache. */
  readonly monitor?: Pick<TableMonitor, "demand" | "refresh">;
  /** Resolves once the changes committed so far have been read back from the stream. */
  settled?(): Promise<void>;
}

/** Takes snapshots until the signal is aborted. Does nothing if the registry lacks the keys needed for a lease. */
export async function keepSnapshots(plan: SnapshotPlan, registry: Registry, node: Surroundings): Promise<void> {
  if (supportsKeys(registry)) await new SnapshotKeeper(plan, registry, node).keep();
}

/** The node, time and store of the last snapshot, available without access to the store. */
export interface Made extends Pick<Manifest, "node" | "time"> {
  readonly store: string;
}

/** Reads the last snapshot's details from the registry. Returns undefined before the first snapshot. */
export async function lastMade(registry: Registry): Promise<Made | undefined> {
  const { node, time, store = "the store" } = await KEY.get(registry);
  return node === undefined ? undefined : { node, time: new Date(time).toISOString(), store };
}

/** Requests an early snapshot. Returns false, without making a request, if no snapshot has been taken yet. */
export async function wantSnapshot(registry: Registry): Promise<boolean> {
  const { id } = await KEY.update(
    registry,
    (known) => known.id === undefined || known.isWanted ? undefined : { ...known, isWanted: true },
  );
  return id !== undefined;
}

export class SnapshotKeeper {
  /** See `SnapshotOptions.isThrottled`. */
  protected readonly isGentle: boolean = false;
  private lookedAt = -Infinity;
  /** If the last snapshot is missing, the time of this cluster's newest remaining snapshot, or 0 if there is none. */
  private newestThere = 0;
  /** If the claimed snapshot is unscheduled, when the last scheduled snapshot was started. */
  private scheduledAt: number | undefined;
  /** Monotonic times of recent attempts at unscheduled snapshots. */
  private attempts: number[] = [];
  private readonly lastSnapshotTime = new TimestampClamp();
  private readonly lease: TaskLease<Known>;

  constructor(
    protected readonly plan: SnapshotPlan,
    protected readonly registry: Registry,
    protected readonly around: Surroundings,
    protected readonly key: RegistryKey<Known> = KEY,
  ) {
    this.lease = new TaskLease(registry, key, { durationMs: CLAIM_MS, reentrant: true });
  }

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
      await clock.sleep(Math.min(step, left), signal).catch(() => {/* aborted */});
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

  /** Favors a node with rows that the last snapshot lacks, and then the node that took that snapshot. */
  private scheduleOffsetMs(tookLast: boolean): number {
    const { monitor } = this.around;
    if (monitor === undefined || tookLast) return 0;
    return monitor.demand === "none" ? this.checkIntervalMs : -this.checkIntervalMs;
  }

  /** Returns the callbacks that report the success or failure of each check. */
  protected outcome(): { over(): void; failed(error: Error): void } {
    const says = "cannot store snapshot";
    const failing = this.around.problems.cause({ subject: "node", says, warnsOnly: true });
    return { over: () => failing.over(), failed: ({ message }) => failing.met(message) };
  }

  /** Acquires the lease if a snapshot is due and no other node is taking it. Returns whether it was acquired. */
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
    return await this.lease.acquire(node, (known, now) => {
      const isSame = !hasUnarchived && shards.every(({ cursor }, shard) => cursor === known.positions[shard]);
      const last = this.lastSnapshotTime.clamp(isLost ? this.newestThere : known.scheduledAt ?? known.time);
      // A new store gets a snapshot immediately. If nodes have different stores by mistake, each store keeps its own
      // schedule.
      const isDue = now - last >= due + this.scheduleOffsetMs(known.node === node);
      const isWanted = known.isWanted === true && Math.abs(now - known.time) >= this.plan.everyMs / LOOKS;
      const wasClockSetBack = known.node === node && known.time > now;
      const isScheduled = isWanted || wasClockSetBack || (isDue && (!isSame || isLost));
      this.scheduledAt = isScheduled ? undefined : last;
      return isScheduled || isPrompt;
    });
  }

  /**
   * Returns whether the last snapshot is missing, because the store was emptied or replaced. After a successful check,
   * the store is not read again for one snapshot interval unless a snapshot is requested.
   */
  protected async lacksLast(): Promise<boolean> {
    const { dbPath, runtime: { clock }, signal } = this.around;
    const known = await this.key.get(this.registry);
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
    const heartbeat: Heartbeat = {
      clock: runtime.clock,
      intervalMs: CLAIM_MS / 3,
      signal,
      send: () => this.lease.renew(this.around.status().id),
      onError: (error) => runtime.log.debug("cannot renew snapshot lease", { error: String(error) }),
    };
    try {
      const { store } = this.plan;
      const { scheduledAt, isGentle } = this;
      const { manifest, known } = await withHeartbeat(heartbeat, async () => {
        // Changes captured before a table was replaced must not be replayed over its new rows.
        await this.around.settled?.();
        const unscheduled = scheduledAt !== undefined;
        const manifest = await makeSnapshot({ dbPath, store, runtime, signal, isGentle, unscheduled });
        return { manifest, known: await this.factOf(manifest) };
      });
      await this.key.set(this.registry, { ...known, scheduledAt });
      const { id, bytes, stored } = manifest;
      problems.recordEvent("snapshotStored", { id, store: store.description, bytes, stored });
      await this.around.monitor?.refresh();
      await this.removeOld(manifest);
      return manifest;
    } finally {
      if (isPrompt) this.attempts.push(runtime.clock.now());
    }
  }

  protected factOf({ id, node, time, positions }: Manifest): Promise<Known> {
    return Promise.resolve({ id, node, time: Date.parse(time), positions, store: this.plan.store.description });
  }

  private async removeOld(newest: Manifest): Promise<void> {
    const { store, keep, maxAgeMs = Infinity } = this.plan;
    const { signal } = this.around;
    // The store may be shared with another cluster.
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
