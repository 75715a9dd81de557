/** What is done for messages before the write lock is taken: which own entries they acknowledge, and what they need to be laid. */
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

/** Messages prepared for one transaction, and their bytes, once decoded */
const TRANSACTION_MESSAGES = 2_000;
const TRANSACTION_BYTES = 4 * 1024 * 1024;
/** … after one that had no time for all, so many times as many as it took, at least these: the others are prepared anew */
const MORE_MESSAGES = 2;
const LEAST_MESSAGES = 16;
/** No machine applies more changes in a ms: what can't be reached in a transaction of limited length is not prepared for it. */
const MOST_CHANGES_A_MS = 2_500;

export interface PreparedFrame {
  /** undefined for a message of another node */
  readonly own: OwnEntries | undefined;
  /** there is more to do than to acknowledge */
  readonly isRead: boolean;
  /** Undefined for a multipart batch, whose frames are decoded one at a time during the transaction. */
  readonly items: readonly FrameItem[] | undefined;
  readonly entries: number;
  /** once decoded */
  readonly bytes: number;
}

/** A delivery, with what was found out about it. */
export interface Prepared {
  readonly shard: number;
  readonly delivery: Delivery;
  /** those of a batch that takes effect; of a very large one the first, if it may be cut */
  readonly frames: readonly PreparedFrame[];
  readonly isRead: boolean;
}

export interface PreparationOptions {
  readonly nodeId: string;
  readonly maxLockMs?: number | undefined;
  /** called now and then in what takes long, outside of transactions */
  readonly meanwhile: () => void;
}

export class Preparation {
  /** by frame: a message is prepared again and again while the application holds the lock */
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

  /** A batch in several parts comes first in its transaction, when all its other parts are stored. */
  prepare(queues: Queues, pace: Pace): Prepared[] {
    const prepared: Prepared[] = [];
    const acknowledged = new Acknowledged();
    let [changes, bytes] = [0, 0];
    for (const [shard, delivery] of inTurn(queues)) {
      const isAlone = delivery.message.kind !== "changes";
      if (isAlone && prepared.length > 0) break;
      if (changes >= pace.changes || bytes >= TRANSACTION_BYTES || prepared.length >= this.messages) break;
      const frames = takesEffect(delivery) ? this.framesOf(shard, delivery) : [];
      // for the second message with an entry it must be gone: that one waits for the next transaction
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

  /** A transaction took so many messages of those that were prepared for it. */
  took(messages: number, prepared: number): void {
    const most = Math.max(LEAST_MESSAGES, MORE_MESSAGES * messages, messages < prepared ? 0 : this.messages);
    this.messages = Math.min(TRANSACTION_MESSAGES, most);
  }

  /** Does a message hold something to do although its entries are this node's, and pending? */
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

export function takesEffect({ message, verdict }: Delivery): boolean {
  return verdict.accepted && message.last;
}
