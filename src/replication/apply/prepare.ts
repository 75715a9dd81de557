/**
 * Selects the messages for an apply transaction and does as much work as possible before the write lock is taken:
 * matching acknowledgements, decoding frames, compiling statements and updating the index of pending rows.
 */
import { AcknowledgementSet, LocalEntries } from "./acknowledgements.ts";
import { decodeItems, type FrameItem, listTables } from "./control_messages.ts";
import type { RepairMessageHandler } from "./repair_messages.ts";
import type { Sums } from "./sums.ts";
import type { ApplyLimits } from "./throttle.ts";
import { interleaveQueues, type ShardQueues } from "./shard_queues.ts";
import type { TableMapping } from "./table_mapping.ts";
import type { LateChildren } from "./late_children.ts";
import type { ParkedTables } from "./parked_tables.ts";
import type { CursorStore } from "../../sqlite/metadata/cursors.ts";
import type { Delivery } from "../../wire/acceptance.ts";
import { readFrameShapes, readUncompressedSize } from "../../wire/frame_codec.ts";
import { sum } from "../../core/numbers.ts";

/** The maximum number of messages, and of received plus decoded bytes, prepared for one transaction. */
const MAX_TRANSACTION_MESSAGES = 2_000;
const MAX_TRANSACTION_BYTES = 4 * 1024 * 1024;
/**
 * Messages that a transaction has no time for must be prepared again. The next limit is then this multiple of the
 * number that it applied, but at least MIN_TRANSACTION_MESSAGES.
 */
const MESSAGE_LIMIT_FACTOR = 2;
const MIN_TRANSACTION_MESSAGES = 16;
/** An upper bound on apply speed on any machine. Frames that cannot be reached within `maxLockMs` are not prepared. */
const MAX_CHANGES_PER_MS = 2_500;

export interface PreparedFrame {
  /** Undefined unless the frame is from one of this node's own change messages. */
  readonly localEntries: LocalEntries | undefined;
  /** False if the frame only acknowledges entries and does not have to be decoded. */
  readonly needsDecoding: boolean;
  /** Undefined for a multipart batch, whose frames are decoded one at a time during the transaction. */
  readonly items: readonly FrameItem[] | undefined;
  readonly entries: number;
  /** The decoded size, or 0 if the frame does not count toward the byte limit. */
  readonly bytes: number;
}

/** A message that is ready to be applied. */
export interface PreparedMessage {
  readonly shard: number;
  readonly delivery: Delivery;
  /** The frames of the batch that the message completes, if any. Only the first ones if the batch will be split. */
  readonly frames: readonly PreparedFrame[];
  readonly needsDecoding: boolean;
}

/** The first frames of a multipart batch, up to a stored part. */
interface PartialBatch {
  readonly frames: PreparedFrame[];
  readonly part: bigint;
  readonly decodesAll: boolean;
}

export interface PreparerOptions {
  readonly nodeId: string;
  /** A batch that would hold the write lock for longer is split into several transactions. Unlimited by default. */
  readonly maxLockMs?: number | undefined;
  /** Called periodically during long preparations, outside any transaction. */
  readonly betweenSteps: () => void;
}

export class MessagePreparer {
  /** Caches matches by frame, because a message is prepared repeatedly while the application holds the lock. */
  private matchCache = new WeakMap<Uint8Array, LocalEntries>();
  /** The decoded single-part messages of the current and the previous preparation, kept for the same reason. */
  private decoded = new Map<Delivery, readonly FrameItem[]>();
  private previouslyDecoded = this.decoded;
  /**
   * The preparations that a lock has interrupted. With a rollback journal, each commit of the application can fail a
   * read, so a large batch would never be prepared if every attempt began with its first part.
   */
  private interrupted = new WeakMap<Delivery, PartialBatch>();
  private messageLimit = MAX_TRANSACTION_MESSAGES;

  constructor(
    private readonly options: PreparerOptions,
    private mapping: TableMapping,
    private readonly cursors: CursorStore,
    private readonly parkedTables: ParkedTables,
    private readonly repairs: RepairMessageHandler,
    private readonly listRelated: LateChildren["prepare"],
    private readonly sums: Sums,
  ) {}

  useSchema(mapping: TableMapping): void {
    this.mapping = mapping;
    this.discardMatches();
  }

  /** Discards the cached matches. Call this after entries have left a log without being read back. */
  discardMatches(): void {
    this.matchCache = new WeakMap();
    this.interrupted = new WeakMap();
  }

  /**
   * Prepares the messages for one transaction. A repair message gets a transaction to itself. The last part of a
   * multipart batch always comes first, because its other parts must already be stored.
   */
  prepare(queues: ShardQueues, limits: ApplyLimits): PreparedMessage[] {
    const prepared: PreparedMessage[] = [];
    const acknowledged = new AcknowledgementSet();
    let [changes, bytes] = [0, 0];
    [this.previouslyDecoded, this.decoded] = [this.decoded, new Map()];
    for (const [shard, delivery] of interleaveQueues(queues)) {
      const isExclusive = delivery.message.kind !== "changes" && delivery.message.kind !== "image";
      if (isExclusive && prepared.length > 0) break;
      if (changes >= limits.maxChanges || bytes >= MAX_TRANSACTION_BYTES || prepared.length >= this.messageLimit) break;
      const frames = completesBatch(delivery) ? this.prepareFrames(shard, delivery) : [];
      // An entry that was published twice must be deleted before its second message is matched, so that message waits
      // for the next transaction.
      if (frames.some(({ localEntries }) => localEntries !== undefined && acknowledged.overlaps(localEntries))) {
        this.discardMatches();
        break;
      }
      for (const { localEntries } of frames) if (localEntries !== undefined) acknowledged.add(localEntries);
      bytes += delivery.data.length;
      for (const { needsDecoding, entries, bytes: unpacked } of frames) {
        if (needsDecoding) [changes, bytes] = [changes + entries, bytes + unpacked];
      }
      prepared.push({ shard, delivery, frames, needsDecoding: frames.some(({ needsDecoding }) => needsDecoding) });
      if (isExclusive) break;
    }
    this.previouslyDecoded.clear();
    return prepared;
  }

  /** Adjusts the message limit after a transaction has applied `messages` of the `prepared` messages. */
  adjustLimit(messages: number, prepared: number): void {
    if (messages === prepared) this.decoded.clear();
    const limit = Math.max(
      MIN_TRANSACTION_MESSAGES,
      MESSAGE_LIMIT_FACTOR * messages,
      messages < prepared ? 0 : this.messageLimit,
    );
    this.messageLimit = Math.min(MAX_TRANSACTION_MESSAGES, limit);
  }

  /**
   * Returns true if even frames that only acknowledge entries must be decoded. Their changes may have to be parked,
   * tracked for an open repair request, or checked for outdated counts.
   */
  mustDecodeAll(shard: number): boolean {
    if (this.sums.hasCopyAccounts) return true;
    return !this.parkedTables.isEmpty || this.repairs.hasOpenRequest(shard);
  }

  private prepareFrames(shard: number, delivery: Delivery): PreparedFrame[] {
    const { maxLockMs = Infinity } = this.options;
    const decodesAll = this.mustDecodeAll(shard);
    const earlier = this.interrupted.get(delivery);
    const resumed = earlier?.decodesAll === decodesAll ? earlier : undefined;
    const frames = resumed?.frames ?? [];
    let entries = sum(frames.map((frame) => frame.entries));
    for (const { payload, part } of this.cursors.readBatchFrames(shard, delivery.message, resumed?.part)) {
      if (entries > maxLockMs * MAX_CHANGES_PER_MS) break;
      const frame = this.prepareFrame(shard, delivery, payload);
      frames.push(frame);
      entries += frame.entries;
      if (part !== undefined) this.interrupted.set(delivery, { frames, part, decodesAll });
    }
    this.interrupted.delete(delivery);
    return frames;
  }

  private matchLocalEntries(payload: Uint8Array): LocalEntries {
    const cached = this.matchCache.get(payload);
    if (cached?.isStillAckOnly()) return cached;
    const localEntries = new LocalEntries(this.mapping, payload);
    this.matchCache.set(payload, localEntries);
    return localEntries;
  }

  private decode(delivery: Delivery, payload: Uint8Array): readonly FrameItem[] {
    const { kind } = delivery.message;
    if (kind !== "changes") return decodeItems(kind, payload);
    const items = this.previouslyDecoded.get(delivery) ?? decodeItems(kind, payload);
    this.decoded.set(delivery, items);
    return items;
  }

  private prepareFrame(shard: number, delivery: Delivery, payload: Uint8Array): PreparedFrame {
    const { origin, kind, part } = delivery.message;
    const isLocal = origin === this.options.nodeId && kind === "changes";
    const localEntries = isLocal ? this.matchLocalEntries(payload) : undefined;
    if (localEntries?.isAckOnly === true && !this.mustDecodeAll(shard)) {
      return { localEntries, needsDecoding: false, items: undefined, entries: localEntries.count, bytes: 0 };
    }
    const items = kind === "changes" && part > 1 ? undefined : this.decode(delivery, payload);
    let entries = 0;
    for (const shape of items?.flatMap(listTables) ?? readFrameShapes(payload)) {
      entries += shape.changes.length;
      const target = this.mapping.resolve(shape);
      if (target.kind !== "write") continue;
      const related = this.listRelated(target.local, Array.isArray(shape.changes) ? shape.changes : []);
      for (const { pending } of [target.local, ...related]) {
        while (!pending.indexNextBatch()) this.options.betweenSteps();
      }
    }
    // A control message has a transaction to itself, so its size limits nothing.
    const bytes = kind === "changes" ? readUncompressedSize(payload) : 0;
    return { localEntries, needsDecoding: true, items, entries, bytes };
  }
}

/** Returns true if the message is accepted and is the last part of its batch. */
export function completesBatch({ message, verdict }: Delivery): boolean {
  return verdict.accepted && message.last;
}

/** Returns the largest decoded size of any frame, in bytes. */
export function measureLargestFrame(messages: readonly PreparedMessage[]): number {
  return messages.flatMap(({ frames }) => frames).reduce((largest, { bytes }) => Math.max(largest, bytes), 0);
}
