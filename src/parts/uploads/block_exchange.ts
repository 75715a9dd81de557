/** Moves blocks between this node's store and the cluster. */
import { dirname } from "node:path";
import { BlockFetcher } from "./block_fetcher.ts";
import { type BlockHolder, countRequiredCopies, type Holdings, type Question } from "./block_peers.ts";
import { untilAborted } from "../../core/async.ts";
import type { Broker } from "../../core/broker_interface.ts";
import { EXIT, MarmotError } from "../../core/errors.ts";
import { retryBroker } from "../../core/retry.ts";
import { collectBuffers } from "../../runtime/buffer_collector.ts";
import { readFreeBytes } from "../../runtime/free_space.ts";
import type { BlockStore } from "./block_store.ts";
import { forEachConcurrently, Slots } from "./concurrency.ts";
import { MissingContentError } from "./directories.ts";
import { BlockTransit, type TransferContext } from "./block_transit.ts";
import { createSpaceError, RESERVED_BYTES } from "./space.ts";

const MAX_TRANSFERS = 8;
/** Fewer transfers run at once on a link that needs this long for a block, so that other messages get through. */
const SLOW_TRANSFER_MS = 8_000;
/** A delivery sends one copy to each peer, which is then no more than a broker sends to the other brokers. */
const MAX_DELIVERY_PEERS = 4;

interface Connection {
  readonly broker: Broker;
  readonly fetcher: BlockFetcher;
  readonly transit: BlockTransit | undefined;
}

export class BlockExchange implements BlockHolder {
  /** The blocks that some node has asked about, or is publishing. Their removal clears this set. */
  readonly wanted = new Set<string>();
  /** The blocks of each file that this node is publishing, which no row names yet. */
  readonly uploads = new Set<readonly string[]>();
  /** When a block or a file last found no space. */
  refusedAt = -Infinity;
  readonly sendSlots = new Slots(MAX_TRANSFERS / 2);
  /** Resolves once a block must be fetched while the node has no broker. */
  readonly stalled = Promise.withResolvers<void>();
  private readonly fetchSlots = new Slots(MAX_TRANSFERS / 2);
  private readonly fetching = new Map<string, Promise<void>>();
  private readonly sending = new Map<string, Promise<void>>();
  private readonly delivering = new Map<string, Uint8Array>();
  private readonly connected = Promise.withResolvers<Connection>();
  private connection: Connection | undefined;
  private isStoreFailing = false;

  constructor(
    private readonly context: TransferContext,
    readonly id: string,
    readonly store: BlockStore,
  ) {}

  connect(broker: Broker): void {
    const { context } = this;
    if (context.signal.aborted) return;
    const fetcher = new BlockFetcher(broker, context, context.signal, this);
    const transit = broker.blocks && broker.messenger &&
      new BlockTransit(context, broker.blocks, fetcher.peers, this);
    this.connected.resolve(this.connection = { broker, fetcher, transit });
  }

  /** Undefined without a connection, and on a custom broker that cannot carry blocks. */
  get transit(): BlockTransit | undefined {
    return this.connection?.transit;
  }

  answer(question: Question, digests: readonly string[]): Holdings {
    const held = new Set(digests.filter((digest) => this.store.has(digest)));
    for (const digest of digests) {
      this.wanted.add(digest);
      const isOnItsWay = this.sending.has(digest) || this.delivering.has(digest) || this.fetching.has(digest);
      if (question === "offer" && !held.has(digest) && !isOnItsWay) void this.take(digest);
    }
    return { held, freeBytes: this.isStoreFailing ? 0 : readFreeBytes(dirname(this.store.folder)) };
  }

  async take(digest: string, source?: string): Promise<void> {
    this.wanted.add(digest);
    if (this.store.has(digest)) return;
    // If a row comes to need the block, applying it reports the error.
    await this.fetchOnce(digest, source)
      .catch((error) => this.context.log.debug("cannot fetch a block", { error: String(error) }));
  }

  async read(digest: string, offset: number, length: number): Promise<Uint8Array | undefined> {
    const data = this.delivering.get(digest) ??
      await (offset === 0 ? this.store.read(digest) : this.store.readUnverified(digest));
    return data?.subarray(offset, offset + length);
  }

  /** Brings the blocks into the local store. @throws MissingContentError if nobody has one of them */
  obtain(digests: readonly string[]): Promise<void> {
    const missing = digests.values().filter((digest) => !this.store.has(digest));
    return forEachConcurrently(missing, MAX_TRANSFERS, (digest) => this.fetchOnce(digest));
  }

  /**
   * Stores a block locally, and so that it survives the loss of this node.
   * @throws MarmotError if the brokers refuse it
   */
  share(digest: string, data: Uint8Array): Promise<void> {
    this.wanted.add(digest);
    return runOnce(this.sending, digest, () => this.send(digest, data));
  }

  /**
   * Stores a block on every node, which spares the brokers from storing it. Returns false if a node did not take it in
   * time, or if the cluster does not suit this. The caller must then share the block.
   */
  async deliver(digest: string, data: Uint8Array): Promise<boolean> {
    const { connection, context: { clock, signal } } = this;
    // A node without a broker may have a slow or metered link, which should carry only one copy.
    if (connection?.broker.messenger?.localServer === undefined) return false;
    const { peers } = connection.fetcher;
    const ids = await retryBroker(() => peers.list(), clock, signal);
    if (ids.length === 0 || ids.length > MAX_DELIVERY_PEERS) return false;
    this.wanted.add(digest);
    this.delivering.set(digest, data);
    try {
      const saving = await this.store.holds(digest, data) ? undefined : this.save(digest, data);
      const [, ...answers] = await Promise.all([saving, ...ids.map((id) => peers.deliver(id, digest))]);
      return answers.every(Boolean);
    } finally {
      this.delivering.delete(digest);
    }
  }

  /** Asks all nodes to fetch the blocks and to keep them, without waiting. A release repeats a lost offer. */
  offer(digests: readonly string[]): void {
    this.transit?.offer(digests).catch((error) =>
      this.context.log.debug("cannot offer blocks", { error: String(error) })
    );
  }

  /** Keeps the nodes from removing the blocks of running uploads. */
  remind(): void {
    for (const digests of this.uploads) this.offer(digests.filter((digest) => this.store.has(digest)));
  }

  /** Adds a verified block to the local store. */
  async save(digest: string, data: Uint8Array): Promise<void> {
    this.requireSpace();
    try {
      await this.store.write(digest, data);
      this.isStoreFailing = false;
      collectBuffers(data.length);
    } catch (error) {
      this.isStoreFailing = true;
      throw error;
    }
  }

  /** Call it after aborting the context's signal. */
  async close(): Promise<void> {
    this.connection?.fetcher[Symbol.dispose]();
    await Promise.allSettled([...this.fetching.values(), ...this.sending.values()]);
  }

  private async send(digest: string, data: Uint8Array): Promise<void> {
    const { clock, signal } = this.context;
    const { fetcher: { peers }, transit } = await untilAborted(this.connected.promise, signal);
    if (transit === undefined) throw new MarmotError("The broker has no object store.", EXIT.broker);
    const isReplicated = async () => {
      const others = countRequiredCopies(1 + (await peers.list()).length) - 1;
      const answers = await peers.poll("find", [digest], others);
      return [...answers.values()].filter(({ held }) => held.has(digest)).length >= others;
    };
    const isLocal = await this.store.holds(digest, data);
    if (isLocal && await retryBroker(isReplicated, clock, signal)) return;
    await this.pace(this.sendSlots, transit.put(digest, data));
    this.offer([digest]);
    if (!isLocal) await this.save(digest, data);
  }

  private fetchOnce(digest: string, source?: string): Promise<void> {
    return runOnce(this.fetching, digest, async () => {
      if (this.connection === undefined) this.stalled.resolve();
      const { fetcher } = await untilAborted(this.connected.promise, this.context.signal);
      using _slot = await this.fetchSlots.take();
      this.requireSpace();
      const data = await this.pace(this.fetchSlots, fetcher.fetch(digest, source));
      if (data !== undefined) return await this.save(digest, data);
      throw new MissingContentError("no running node has its content");
    });
  }

  requireSpace(bytes: number = 0): void {
    if (readFreeBytes(dirname(this.store.folder)) >= RESERVED_BYTES + bytes) return;
    this.refusedAt = this.context.clock.now();
    throw createSpaceError("the data directory has too little free space for it");
  }

  private async pace<T>(slots: Slots, transfer: Promise<T>): Promise<T> {
    const { clock } = this.context;
    const start = clock.now();
    const result = await transfer;
    slots.recordTransfer(clock.now() - start > SLOW_TRANSFER_MS, MAX_TRANSFERS);
    return result;
  }
}

function runOnce(running: Map<string, Promise<void>>, key: string, start: () => Promise<void>): Promise<void> {
  if (!running.has(key)) running.set(key, start().finally(() => running.delete(key)));
  return running.get(key)!;
}
