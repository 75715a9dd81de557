/**
 * Selects the messages for an apply transaction and does as much work as possible before the write lock is taken:
 * matching acknowledgements, decoding frames, compiling statements and updating the index of pending rows.
 */
import { Acknowledged, OwnEntries } from "./acknowledgements.ts";
import { decodeItems, type FrameItem, tablesIn } from "./frame_items.ts";
import type { Comparisons } from "./repair_messages.ts";
import type { Pace } from "./throttle.ts";
import { inTurn, type Queues } from "./shard_queues.ts";
import type { TableMapping } from "./table_mapping.ts";
import type { WaitingTables } from "./parked_tables.ts";
import type { Cursors } from "../../sqlite/metadata/cursors.ts";
import type { Delivery } from "../../wire/acceptance.ts";
import { readFrameShapes, unpackedSize } from "../../wire/message_codec.ts";

/** The maximum number of messages, and of received plus decoded bytes, prepared for one transaction. */
const TRANSACTION_MESSAGES = 2_000;
const TRANSACTION_BYTES = 4 * 1024 * 1024;
/**
 * Messages that a transaction has no time for must be prepared again. The next limit is then this multiple of the
 * number that it applied, but at least MIN_TRANSACTION_MESSAGES.
 */
const MORE_MESSAGES = 2;
const LEAST_MESSAGES = 16;
/** An upper bound on apply speed on any machine. Frames that cannot be reached within `maxLockMs` are not prepared. */
const MOST_CHANGES_A_MS = 2_500;

export interface PreparedFrame {
  /** Undefined unless the frame is from one of this node's own change messages. */
  readonly own: OwnEntries | undefined;
  /** False if the frame only acknowledges entries and does not have to be decoded. */
  readonly isRead: boolean;
  /** Undefined for a multipart batch, whose frames are decoded one at a time during the transaction. */
  readonly items: readonly FrameItem[] | undefined;
  readonly entries: number;
  /** The decoded size, or 0 if the frame does not count toward the byte limit. */
  readonly bytes: number;
}

/** A message that is ready to be applied. */
export interface Prepared {
  readonly shard: number;
  readonly delivery: Delivery;
  /** The frames of the batch that the message completes, if any. Only the first ones if the batch will be split. */
  readonly frames: readonly PreparedFrame[];
  readonly isRead: boolean;
}

export interface PreparationOptions {
  readonly nodeId: string;
  readonly maxLockMs?: number | undefined;
  /** Called periodically during long preparations, outside any transaction. */
  readonly meanwhile: () => void;
}

export class Preparation {
  /** Caches matches by frame, because a message is prepared repeatedly while the application holds the lock. */
  private known = new WeakMap<Uint8Array, OwnEntries>();
  private messages = TRANSACTION_MESSAGES;

  constructor(
    private readonly options: PreparationOptions,
    private mapping: TableMapping,
    private readonly cursors: Cursors,
    private readonly waiting: WaitingTables,
    private readonly comparisons: Comparisons,
  ) {}

  useSchema(mapping: TableMapping): void {
    this.mapping = mapping;
    this.known = new WeakMap();
  }

  /**
   * Prepares the messages for one transaction. A repair message gets a transaction to itself. The last part of a
   * multipart batch always comes first, because its other parts must already be stored.
   */
  prepare(queues: Queues, pace: Pace): Prepared[] {
    const prepared: Prepared[] = [];
    const acknowledged = new Acknowledged();
    let [changes, bytes] = [0, 0];
    for (const [shard, delivery] of inTurn(queues)) {
      const isAlone = delivery.message.kind !== "changes";
      if (isAlone && prepared.length > 0) break;
      if (changes >= pace.changes || bytes >= TRANSACTION_BYTES || prepared.length >= this.messages) break;
      const frames = takesEffect(delivery) ? this.framesOf(shard, delivery) : [];
      // An entry that was published twice must be deleted before its second message is matched, so that message waits
      // for the next transaction.
      if (frames.some(({ own }) => own !== undefined && acknowledged.overlaps(own))) {
        this.known = new WeakMap();
        break;
      }
      for (const { own } of frames) if (own !== undefined) acknowledged.add(own);
      bytes += delivery.data.length;
      for (const { isRead, entries, bytes: unpacked } of frames) {
        if (isRead) [changes, bytes] = [changes + entries, bytes + unpacked];
      }
      prepared.push({ shard, delivery, frames, isRead: frames.some(({ isRead }) => isRead) });
      if (isAlone) break;
    }
    return prepared;
  }

  /** Adjusts the message limit after a transaction has applied `messages` of the `prepared` messages. */
  took(messages: number, prepared: number): void {
    const most = Math.max(LEAST_MESSAGES, MORE_MESSAGES * messages, messages < prepared ? 0 : this.messages);
    this.messages = Math.min(TRANSACTION_MESSAGES, most);
  }

  /**
   * Returns true if even frames that only acknowledge entries must be decoded. Their changes may have to be parked or
   * tracked for an open repair request.
   */
  mustLookInside(shard: number): boolean {
    return !this.waiting.isEmpty || this.comparisons.listens(shard);
  }

  private framesOf(shard: number, delivery: Delivery): PreparedFrame[] {
    const { maxLockMs = Infinity } = this.options;
    const frames: PreparedFrame[] = [];
    let entries = 0;
    for (const { payload } of this.cursors.frames(shard, delivery.message)) {
      if (entries > maxLockMs * MOST_CHANGES_A_MS) break;
      const frame = this.prepareFrame(shard, delivery, payload);
      frames.push(frame);
      entries += frame.entries;
    }
    return frames;
  }

  private ownEntries(payload: Uint8Array): OwnEntries {
    const known = this.known.get(payload);
    if (known?.isAllStill()) return known;
    const own = new OwnEntries(this.mapping, payload);
    this.known.set(payload, own);
    return own;
  }

  private prepareFrame(shard: number, delivery: Delivery, payload: Uint8Array): PreparedFrame {
    const { origin, kind, part } = delivery.message;
    const isOwn = origin === this.options.nodeId && kind === "changes";
    const own = isOwn ? this.ownEntries(payload) : undefined;
    if (own?.isAll === true && !this.mustLookInside(shard)) {
      return { own, isRead: false, items: undefined, entries: own.count, bytes: 0 };
    }
    const items = kind === "changes" && part > 1 ? undefined : decodeItems(kind, payload);
    let entries = 0;
    for (const shape of items?.flatMap(tablesIn) ?? readFrameShapes(payload)) {
      entries += shape.changes.length;
      const target = this.mapping.of(shape);
      if (target.kind !== "write") continue;
      while (!target.local.pending.step()) this.options.meanwhile();
    }
    // A control message has a transaction to itself, so its size limits nothing.
    return { own, isRead: true, items, entries, bytes: kind === "changes" ? unpackedSize(payload) : 0 };
  }
}

/** Returns true if the message is accepted and is the last part of its batch. */
export function takesEffect({ message, verdict }: Delivery): boolean {
  return verdict.accepted && message.last;
}
