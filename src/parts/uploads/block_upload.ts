/** Shares the blocks of one file, several at a time, and keeps the nodes from removing them before its row exists. */
import { sleepUntilWoken } from "../../core/async.ts";
import { sha256Hex } from "../../core/sha256.ts";
import { BLOCK_BYTES } from "./block_store.ts";
import type { SyncContext } from "./context.ts";

/** Well below the time for which the nodes keep an unused block. */
const MAX_PAUSE_MS = 300_000;
/** A smaller file must not wait for a frozen node, so it goes to the brokers, where a majority suffices. */
const MIN_DELIVERY_BYTES = 8 * BLOCK_BYTES;
const MAX_DELIVERY_MS = 2_000;
/** The changes of other requests wait behind the blocks that are on their way. */
const MAX_DELIVERIES = 2;
/** Longer than a delivery to near nodes. Deliveries to distant ones mostly wait, so they still overlap. */
const HEAD_START_MS = 100;

export class BlockUpload implements Disposable {
  readonly digests: string[] = [];
  private readonly transfers: Promise<unknown>[] = [];
  private readonly errors: unknown[] = [];
  /** Each writing request increments the lease's counter, so a change reveals other writes. */
  private readonly acquiredAtStart: number;
  private advancedAt: number;
  /** True while all nodes take the blocks quickly. The remaining blocks go to the brokers. */
  private isDelivering: boolean;

  /** @param published the blocks of the row that this file replaces, which need not be sent */
  constructor(
    private readonly context: SyncContext,
    private readonly size: number,
    private readonly published: ReadonlySet<string> = new Set(),
  ) {
    this.acquiredAtStart = context.lease.counters.acquired;
    this.advancedAt = context.clock.now();
    this.isDelivering = size >= MIN_DELIVERY_BYTES;
    context.blocks.uploads.add(this.digests);
  }

  [Symbol.dispose](): void {
    this.context.blocks.uploads.delete(this.digests);
  }

  /** False if the upload has paused for so long that the nodes may remove its first blocks. It must then be repeated. */
  get isFresh(): boolean {
    return this.context.clock.now() - this.advancedAt < MAX_PAUSE_MS;
  }

  /** Resolves once the transfer has started. The caller must not change the block afterwards. */
  async add(block: Uint8Array): Promise<void> {
    const { blocks, clock } = this.context;
    if (this.errors.length > 0) throw this.errors[0];
    const digest = sha256Hex(block);
    if (this.isFresh) this.advancedAt = clock.now();
    const offset = (this.digests.push(digest) - 1) * BLOCK_BYTES;
    // A file that cannot fit must not take the remaining space first.
    if (!blocks.store.has(digest)) blocks.requireSpace(this.size - offset);
    else if (this.published.has(digest)) return;
    const slot = await blocks.sendSlots.take();
    const transfer = this.send(digest, block).catch((error) => void this.errors.push(error));
    this.transfers.push(transfer.finally(slot[Symbol.dispose]));
    if (this.isDelivering) await this.paceDeliveries(transfer);
  }

  /** Resolves once a row may name the blocks. */
  async finish(): Promise<void> {
    await Promise.all(this.transfers);
    if (this.errors.length > 0) throw this.errors[0];
  }

  /** Resolves once the next block may follow. Beside other writes, the latest block gets a head start. */
  private async paceDeliveries(latest: Promise<void>): Promise<void> {
    const { lease, clock } = this.context;
    const hasOtherWrites = lease.counters.acquired !== this.acquiredAtStart;
    if (hasOtherWrites) await sleepUntilWoken(latest, (signal) => clock.sleep(HEAD_START_MS, signal));
    // The first block goes alone, so that a slow link carries only that block twice.
    await (this.transfers.at(-MAX_DELIVERIES) ?? latest);
  }

  private async send(digest: string, block: Uint8Array): Promise<void> {
    const { blocks, clock } = this.context;
    const start = clock.now();
    const isDelivered = this.isDelivering && await blocks.deliver(digest, block);
    if (!isDelivered || clock.now() - start > MAX_DELIVERY_MS) this.isDelivering = false;
    if (!isDelivered) await blocks.share(digest, block);
  }
}
