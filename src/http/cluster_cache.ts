/** Caches the nodes, brokers, snapshots and conflicts for the HTTP server, and estimates the age of pending changes. */
import { setTimeout as sleep } from "node:timers/promises";
import { sleepUnlessAborted } from "../core/async.ts";
import type { Broker } from "../core/broker_interface.ts";
import type { StreamReplica } from "../core/change_stream_interface.ts";
import type { Node } from "../node/node.ts";
import type { ListedNode } from "../cluster/node_directory.ts";
import { type Manifest, readManifests } from "../snapshot/manifest.ts";
import type { Store } from "../core/store_interface.ts";
import { systemClock } from "../runtime/system_runtime.ts";
import { DashboardConflicts } from "./dashboard_conflicts.ts";

/** How long a request waits for a refresh before it gets the previous value. */
const REFRESH_WAIT_MS = 500;
/** The first poll of the nodes takes a few seconds if one does not respond. A scrape times out after ten by default. */
const FIRST_SCRAPE_WAIT_MS = 5_000;
/** Cached values older than these limits are refreshed. */
const NODES_TTL_MS = 2_000;
const REPLICAS_TTL_MS = 5_000;
const SNAPSHOTS_TTL_MS = 60_000;
/** The interval between checks that all earlier commits have been published. */
const PROBE_INTERVAL_MS = 1_000;

/** A value that is slow to load. Reading an expired value starts a refresh in the background. */
class CachedValue<T> {
  private loadedAt = -Infinity;
  private loading: Promise<void> | undefined;

  constructor(private value: T, private readonly load: () => Promise<T>, private readonly ttlMs: number) {}

  /** The time since the value was loaded. It is Infinity before the first load. */
  get ageMs(): number {
    return performance.now() - this.loadedAt;
  }

  /** @param firstWaitMs how long to wait if there is no previous value */
  async get(firstWaitMs = REFRESH_WAIT_MS): Promise<T> {
    if (this.ageMs > this.ttlMs) {
      this.loading ??= this.load().then((loaded) => {
        this.value = loaded;
        this.loadedAt = performance.now();
      }).finally(() => this.loading = undefined);
    }
    if (this.loading !== undefined) {
      const waitMs = this.loadedAt === -Infinity ? firstWaitMs : REFRESH_WAIT_MS;
      await Promise.race([this.loading, sleep(waitMs, undefined, { ref: false })]);
    }
    return this.value;
  }
}

export class ClusterCache {
  /** Whether the last attempt to list the store succeeded; undefined if the node has no store. */
  storeUp: boolean | undefined;
  readonly conflicts: DashboardConflicts;
  /** The last list of the nodes that was not empty. */
  knownNodes: readonly ListedNode[] = [];
  private lastListing: readonly Manifest[] = [];
  private readonly nodeList: CachedValue<readonly ListedNode[]>;
  private readonly replicaLists: CachedValue<readonly (readonly StreamReplica[])[]>;
  private readonly manifests: CachedValue<readonly Manifest[]>;
  private readonly closed = new AbortController();
  /** All commits made before this time have been published. */
  private publishedAt: number | undefined;

  constructor(private readonly node: Node, store: Store | undefined, broker?: () => Broker | undefined) {
    this.conflicts = new DashboardConflicts(node.dbPath);
    this.nodeList = new CachedValue([], () => this.listNodes(), NODES_TTL_MS);
    // Replicas cannot be listed while the broker is unreachable or has no quorum. The node reports both as problems.
    const listReplicas = () => Promise.all(broker?.()?.streams.map((stream) => stream.replicas?.() ?? []) ?? []);
    this.replicaLists = new CachedValue([], () => listReplicas().catch(() => []), REPLICAS_TTL_MS);
    this.storeUp = store === undefined ? undefined : false;
    this.manifests = new CachedValue([], () => this.listSnapshots(store), SNAPSHOTS_TTL_MS);
  }

  /** Returns no nodes while the broker is unreachable, which the node reports as a problem. */
  private async listNodes(): Promise<readonly ListedNode[]> {
    const nodes = await this.node.nodes({ recent: true }).catch(() => []);
    if (nodes.length > 0) this.knownNodes = nodes;
    return nodes;
  }

  /** Returns the previous listing while the store is unreachable, so that the backup's age can still be monitored. */
  private async listSnapshots(store: Store | undefined): Promise<readonly Manifest[]> {
    if (store === undefined) return [];
    try {
      this.lastListing = (await readManifests(store, this.closed.signal)).manifests;
      this.storeUp = true;
    } catch {
      // The backup tasks report the cause in the status.
      this.storeUp = false;
    }
    return this.lastListing;
  }

  nodes(): Promise<readonly ListedNode[]> {
    return this.nodeList.get();
  }

  /** Like `nodes`, but waits for the first result, because a scrape without a node hides that it is offline. */
  nodesForMetrics(): Promise<readonly ListedNode[]> {
    return this.nodeList.get(FIRST_SCRAPE_WAIT_MS);
  }

  /** Returns the replicas of each stream, which are missing if the broker did not respond, and the result's age. */
  async replicas(): Promise<{ readonly streams: readonly (readonly StreamReplica[])[]; readonly ageMs: number }> {
    return { streams: await this.replicaLists.get(), ageMs: this.replicaLists.ageMs };
  }

  /** The time since `storeUp` was determined. */
  get storeCheckAgeMs(): number {
    return this.manifests.ageMs;
  }

  /** Returns the snapshots in the store, oldest first. */
  snapshots(): Promise<readonly Manifest[]> {
    return this.manifests.get();
  }

  /** An upper bound on the age of the oldest pending change. Measurement starts when this property is first read. */
  get pendingSeconds(): number {
    if (this.publishedAt === undefined) {
      this.publishedAt = performance.now();
      void this.probe();
    }
    return (performance.now() - this.publishedAt) / 1_000;
  }

  close(): void {
    this.closed.abort();
  }

  private async probe(): Promise<void> {
    const { signal } = this.closed;
    while (!signal.aborted) {
      const start = performance.now();
      // Changes are coming back from the stream, and `settled` would commit in the middle of the application's work.
      const isPostponing = this.node.status().shards.some(({ postponed }) => postponed);
      // `settled` rejects if the node reopens its database during the wait.
      const isPublished = isPostponing || await this.node.settled(signal).then(() => true, () => false);
      if (isPublished) this.publishedAt = start;
      await sleepUnlessAborted(systemClock, PROBE_INTERVAL_MS, signal);
    }
  }
}
