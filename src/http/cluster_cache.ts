/** What takes long to ask for: it is asked in the background when somebody wants it, and the last answer does meanwhile. */
import { setTimeout as sleep } from "node:timers/promises";
import type { Node } from "../node/node.ts";
import type { ListedNode } from "../cluster/node_directory.ts";
import { type Manifest, readManifests } from "../backup/snapshot/manifest.ts";
import type { Store } from "../core/store_interface.ts";

/** Whoever asks waits so long for a newer answer, ms */
const PATIENCE_MS = 500;
/** Answers that are younger do, ms */
const NODES_MS = 2_000;
const SNAPSHOTS_MS = 60_000;
/** What was committed is known to be published this often, ms */
const PROBE_MS = 1_000;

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
  /** all that was committed before was published */
  private publishedAt: number | undefined;

  constructor(private readonly node: Node, store: Store | undefined) {
    // the others can't be asked while the broker is away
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

  /** The newest last. */
  snapshots(): Promise<readonly Manifest[]> {
    return this.manifests.get();
  }

  /** For how long the oldest change that no other node has may have waited, s: since this was first asked at most. */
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
      // it is not told while the node begins anew on another file
      const isPublished = await this.node.settled(signal).then(() => true, () => false);
      if (isPublished) this.publishedAt = start;
      await sleep(PROBE_MS, undefined, { signal }).catch(() => {/* it ends */});
    }
  }
}
