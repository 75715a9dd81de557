/**
 * Without a store of their own, the nodes keep the two newest snapshots in the cluster's broker, for nodes that join or that the
 * streams have left behind. It shares the broker's disks, so it takes little there, and gives it back when they run low.
 */
import { statSync } from "node:fs";
import { type Broker, KEPT_DATABASE_BYTES } from "../../core/broker_interface.ts";
import { BrokerUnreachableError } from "../../core/errors.ts";
import type { Store } from "../../core/store_interface.ts";
import { jsonKey, supportsKeys } from "../../core/registry_client.ts";
import { type Known, NEVER, SnapshotKeeper, type Surroundings } from "./scheduler.ts";
import { type Manifest, readManifests, removeSnapshot } from "./manifest.ts";

const KEY = jsonKey("newest-snapshots", NEVER);
const KEEP = 2;
const HOUR_MS = 60 * 60 * 1_000;
const DAY_MS = 24 * HOUR_MS;
/** With less on the disk of a broker the snapshots go: streams that can't grow stop all nodes */
const LEAST_FREE_BYTES = 1024 * 1024 * 1024;
const TOO_LARGE = "the broker keeps no snapshot of so large a database: one is made whenever a node joins or heals";

/**
 * Until the signal is aborted.
 * @param everyMs no two are made within this time; an hour when left out
 */
export async function keepNewest(broker: Broker, node: Surroundings, everyMs: number = HOUR_MS): Promise<void> {
  const { newest, registry } = broker;
  if (newest === undefined || !supportsKeys(registry)) return;
  await new NewestKeeper(broker, newest, node, everyMs).keep();
}

class NewestKeeper extends SnapshotKeeper {
  protected override readonly isGentle = true;
  /** Nothing is asked before, by the node's clock */
  private notBefore = -Infinity;
  /** how far this node was when it was looked last whether one is due, and when that was */
  private looked: { readonly cursors: string; readonly at: number } | undefined;
  private isTooLarge = false;
  /** While disk space is low, the time of the next cleanup. */
  private cleanupAfter = -Infinity;

  constructor(
    private readonly broker: Broker,
    private readonly store: Store,
    around: Surroundings,
    everyMs: number,
  ) {
    super({ store, everyMs, keep: KEEP }, broker.registry, around, KEY);
  }

  /** An account may allow no such bucket, or have no room for it: nodes that join ask the others then. */
  protected override outcome() {
    const { clock, log } = this.around.runtime;
    const failed = (error: Error) => {
      const later = error instanceof BrokerUnreachableError ? this.plan.everyMs : DAY_MS;
      this.notBefore = clock.now() + later;
      log.debug("the broker keeps no snapshot for now", { reason: error.message });
    };
    return { over: () => {}, failed };
  }

  /** A node on which nothing happens asks nobody. */
  protected override async isMine(): Promise<boolean> {
    const { runtime: { clock }, status } = this.around;
    const { connected, shards } = status();
    if (!connected || !await this.hasRoom() || clock.now() < this.notBefore) return false;
    const cursors = shards.map(({ cursor }) => cursor).join();
    const { looked, plan: { everyMs } } = this;
    if (looked?.cursors === cursors && clock.now() - looked.at < everyMs) return false;
    this.looked = { cursors, at: clock.now() };
    const now = Date.now();
    // a cluster that has just begun waits for its first one, too
    const known = await KEY.update(this.registry, (known) => known === NEVER ? { ...NEVER, time: now } : known);
    if (known.time + everyMs > now) {
      this.notBefore = clock.now() + known.time + everyMs - now;
      this.looked = undefined;
      return false;
    }
    return (await this.lacksLast() || await this.isWorthIt(known)) && this.isSmall() && await this.fitsOnDisk() &&
      await super.isMine();
  }

  protected override async make(): Promise<Manifest> {
    const { signal } = this.around;
    // there is room for two
    const before = (await readManifests(this.store, signal)).manifests.slice(0, 1 - KEEP);
    for (const { id } of before) await removeSnapshot(this.store, id, signal);
    const made = await super.make();
    await this.removeHandedOver();
    return made;
  }

  protected override async factOf(manifest: Manifest): Promise<Known> {
    const states = await Promise.all(this.broker.streams.map((stream) => stream.state()));
    const streamed = states.reduce((sum, { bytes }) => sum + bytes, 0);
    return { ...await super.factOf(manifest), stored: manifest.stored, streamed };
  }

  /** It costs about what the changes since the last one have cost, and saves the next node from reading them. */
  private async isWorthIt({ id, time, positions, stored = 0, streamed = 0 }: Known): Promise<boolean> {
    if (id === undefined || Date.now() - time >= DAY_MS) return true;
    const states = await Promise.all(this.broker.streams.map((stream) => stream.state()));
    const all = states.reduce((sum, { bytes }) => sum + bytes, 0);
    // in one that is full, the oldest messages go meanwhile
    const later = states.map(({ firstSequence, lastSequence, bytes }, shard) =>
      bytes * Math.min(1, (lastSequence - (positions[shard] ?? 0)) / Math.max(1, lastSequence + 1 - firstSequence))
    );
    const since = Math.max(all - streamed, later.reduce((sum, bytes) => sum + bytes, 0));
    // the streams must not leave it behind
    return since > 0 && since >= Math.min(stored, all / 2);
  }

  private isSmall(): boolean {
    const { dbPath, runtime: { clock, log } } = this.around;
    const { size } = statSync(dbPath);
    if (size <= KEPT_DATABASE_BYTES) return true;
    if (!this.isTooLarge) log.info(TOO_LARGE, { bytes: size, most: KEPT_DATABASE_BYTES });
    this.isTooLarge = true;
    this.notBefore = clock.now() + DAY_MS;
    return false;
  }

  /** Creating a snapshot needs space for a temporary copy of the database and for the stored chunks. */
  private async fitsOnDisk(): Promise<boolean> {
    const free = await this.broker.freeBytes?.() ?? Infinity;
    return free - 2 * statSync(this.around.dbPath).size >= LEAST_FREE_BYTES;
  }

  private async hasRoom(): Promise<boolean> {
    const { runtime: { clock, log }, signal } = this.around;
    const free = await this.broker.freeBytes?.() ?? Infinity;
    if (free >= LEAST_FREE_BYTES) return true;
    if (clock.now() < this.cleanupAfter) return false;
    this.cleanupAfter = clock.now() + this.plan.everyMs;
    const { manifests } = await readManifests(this.store, signal);
    if (manifests.length > 0) log.warn("the broker's disk is nearly full: its snapshots are removed", { free });
    // nobody makes another one for a day
    await KEY.set(this.registry, { ...NEVER, time: Date.now() + DAY_MS });
    for (const { id } of manifests) await removeSnapshot(this.store, id, signal);
    await this.removeHandedOver();
    return false;
  }

  /** Those that were made for one node each: it has them by now. */
  private async removeHandedOver(): Promise<void> {
    const { broker: { handover }, around: { signal } } = this;
    if (handover === undefined) return;
    const { manifests } = await readManifests(handover, signal);
    const old = manifests.filter(({ time }) => Date.parse(time) < Date.now() - DAY_MS);
    for (const { id } of old) await removeSnapshot(handover, id, signal);
  }
}
