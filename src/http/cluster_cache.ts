/** Caches the node list and snapshot list for the HTTP server, and estimates the age of pending changes. */
import { setTimeout as sleep } from "node:timers/promises";
import type { Node } from "../node/node.ts";
import type { ListedNode } from "../cluster/node_directory.ts";
import { type Manifest, readManifests } from "../backup/snapshot/manifest.ts";
import type { Store } from "../core/store_interface.ts";

/** How long a request waits for a refresh before it gets the previous value. */
const PATIENCE_MS = 500;
/** Cached values older than these limits are refreshed. */
const NODES_MS = 2_000;
const SNAPSHOTS_MS = 60_000;
/** The interval between checks that all earlier commits have been published. */
const PROBE_MS = 1_000;

/** A value that is slow to load. Reading an expired value starts a refresh in the background. */
class Answers<T> {
  private askedAt = -Infinity;
  private asking: Promise<void> | undefined;

  constructor(private known: T, private readonly ask: () => Promise<T>, private readonly freshMs: number) {}

  async get(): Promise<T> {
    if (performance.now() - this.askedAt > this.freshMs) {
      this.asking ??= this.ask().then((answer) => {
        this.known = answer;
        this.askedAt = performance.now();
      }).finally(() => this.asking = undefined);
    }
    if (this.asking !== undefined) await Promise.race([this.asking, sleep(PATIENCE_MS, undefined, { ref: false })]);
    return this.known;
  }
}

export class Observer {
  /** Whether the last attempt to list the store succeeded; undefined if the node has no store. */
  storeUp: boolean | undefined;
  private lastListing: readonly Manifest[] = [];
  private readonly answers: Answers<readonly ListedNode[]>;
  private readonly manifests: Answers<readonly Manifest[]>;
  private readonly ended = new AbortController();
  /** All commits made before this time have been published. */
  private publishedAt: number | undefined;

  constructor(private readonly node: Node, store: Store | undefined) {
    // Nodes cannot be listed while the broker is unreachable.
    this.answers = new Answers([], () => node.nodes({ recent: true }).catch(() => []), NODES_MS);
    this.storeUp = store === undefined ? undefined : false;
    this.manifests = new Answers([], () => this.listSnapshots(store), SNAPSHOTS_MS);
  }

  /** Returns the previous listing while the store is unreachable, so that the backup's age can still be monitored. */
  private async listSnapshots(store: Store | undefined): Promise<readonly Manifest[]> {
    if (store === undefined) return [];
    try {
      this.lastListing = (await readManifests(store, this.ended.signal)).manifests;
      this.storeUp = true;
    } catch {
      // The backup tasks report the cause in the status.
      this.storeUp = false;
    }
    return this.lastListing;
  }

  nodes(): Promise<readonly ListedNode[]> {
    return this.answers.get();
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
    this.ended.abort();
  }

  private async probe(): Promise<void> {
    const { signal } = this.ended;
    while (!signal.aborted) {
      const start = performance.now();
      // `settled` rejects if the node reopens its database during the wait.
      const isPublished = await this.node.settled(signal).then(() => true, () => false);
      if (isPublished) this.publishedAt = start;
      await sleep(PROBE_MS, undefined, { signal }).catch(() => {/* aborted */});
    }
  }
}
