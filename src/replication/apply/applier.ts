/**
 * Applies accepted messages to the tables. Rows, cursors, acceptance state and acknowledgements commit in one
 * transaction (I2, I3). A local change whose number and stamp match a pending entry is already in its table, so the
 * entry is deleted. A local change without a match is applied like a remote change (I8).
 */
import type { Delivery, Seen } from "../../wire/acceptance.ts";
import type { TableChanges } from "../../wire/change.ts";
import type { Database } from "../../core/database_interface.ts";
import { ConflictNotes } from "./conflict_recorder.ts";
import type { ControlEvent } from "./control_events.ts";
import { decodeItems } from "./frame_items.ts";
import { Comparisons } from "./repair_messages.ts";
import type { OwnEntries } from "./acknowledgements.ts";
import { FULL_PACE, type Pace } from "./throttle.ts";
import { Preparation, type Prepared, type PreparedFrame, takesEffect } from "./prepare.ts";
import type { Queues } from "./shard_queues.ts";
import type { Clock } from "../../core/runtime_interface.ts";
import type { Arrivals } from "../../sqlite/writer/change_feed_table.ts";
import { transaction } from "../../sqlite/driver/connection.ts";
import { type Cursor, Cursors, readHalfApplied } from "../../sqlite/metadata/cursors.ts";
import { TableProblem } from "./row_applier.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import type { Restores } from "../../sqlite/metadata/restore_barriers.ts";
import { schemaVersion } from "../../sqlite/catalog/introspect.ts";
import type { TableMapping } from "./table_mapping.ts";
import { Traffic } from "./row_counters.ts";
import { ApplyTransaction, Progress } from "./transaction.ts";
import { type Notice, WaitingTables } from "./parked_tables.ts";

export interface ApplierOptions {
  readonly db: Database;
  readonly nodeId: string;
  readonly nonce: string;
  readonly shards: number;
  readonly clock: Clock;
  /** A batch that would hold the write lock for longer is split into several transactions. Unlimited by default. */
  readonly maxLockMs?: number | undefined;
  /** Computes the message digest that is stored with a cursor. */
  readonly digest: (data: Uint8Array) => string;
  readonly arrivals: Arrivals;
  /** The cluster restores that were known when the messages were selected. */
  readonly restores: Restores;
  /** Called after a commit that deleted entries of a table. `lowest` is its oldest remaining entry, if any. */
  readonly acknowledged: (table: string, lowest: number | undefined) => void;
  /** Called periodically during long preparations, outside any transaction. */
  readonly meanwhile: () => void;
  readonly notice: Notice;
}

/** Why a transaction changed nothing. */
type Obstacle =
  /** The schema differs from the installed schema. */
  | "schema changed"
  /** The stored cursors differ from those that this process wrote, so the database file was replaced. */
  | "replaced"
  /** A cluster restore started after the messages were selected. They must be selected again. */
  | "restore started";

export type Applied =
  | { readonly kind: Obstacle }
  | {
    readonly kind: "applied";
    /** The number of messages that the cursor moved past, by shard. This includes dropped messages. */
    readonly messages: ReadonlyMap<number, number>;
    readonly changes: number;
    readonly ms: number;
    /** True if a batch was split to respect `maxLockMs`. A later transaction applies the rest. */
    readonly isCut: boolean;
    readonly events: readonly ControlEvent[];
  };

interface Shard {
  cursor: Cursor;
  readonly seen: Map<string, Seen>;
}

export class Applier {
  readonly cursors: Cursors;
  readonly comparisons: Comparisons;
  readonly notes: ConflictNotes;
  readonly waiting: WaitingTables;
  /** Rows received and published since this applier was created. */
  readonly traffic = new Traffic();
  private readonly shards: Shard[];
  /** The shards that have a partially applied batch. */
  private readonly half: Set<number>;
  private readonly preparation: Preparation;

  constructor(private readonly options: ApplierOptions, private mapping: TableMapping) {
    this.cursors = new Cursors(options.db);
    this.waiting = new WaitingTables(options.db, mapping, options.nodeId, () => this.time, options.notice);
    this.notes = new ConflictNotes(options.db, options.nodeId, options.clock);
    this.comparisons = new Comparisons(options.db, options.nodeId, this.notes);
    this.preparation = new Preparation(options, mapping, this.cursors, this.waiting, this.comparisons);
    this.half = new Set(readHalfApplied(options.db));
    this.shards = Array.from({ length: options.shards }, (_, shard): Shard => {
      return { cursor: this.cursors.read(shard), seen: this.cursors.readOrigins(shard) };
    });
  }

  useSchema(mapping: TableMapping): void {
    this.mapping = mapping;
    this.preparation.useSchema(mapping);
    this.waiting.useSchema(mapping);
    this.comparisons.questions.load();
  }

  /** True while a batch is partially applied. Reads may see an incomplete transaction. */
  get isHalfApplied(): boolean {
    return this.half.size > 0;
  }

  cursor(shard: number): Cursor {
    return this.shards[shard]!.cursor;
  }

  /** Returns the last message accepted from an origin, as of the shard's cursor. */
  seen(shard: number, origin: string): Seen | undefined {
    return this.shards[shard]!.seen.get(origin);
  }

  allSeen(shard: number): ReadonlyMap<string, Seen> {
    return this.shards[shard]!.seen;
  }

  /** The time of the newest applied message, in milliseconds since the Unix epoch. */
  private get time(): number {
    return Math.trunc(this.shards.reduce((newest, { cursor }) => Math.max(newest, cursor.time), 0));
  }

  /** Returns true if the database still holds the cursors that this process last wrote. */
  isSameFile(): boolean {
    return this.cursors.standAt(this.shards);
  }

  /**
   * Applies as many queued messages as fit in one transaction. If a table rejects a row, the transaction is retried
   * with that table parked. Other errors, such as a lock or a full disk, roll the transaction back and are rethrown.
   */
  applyMessages(queues: Queues, pace = FULL_PACE): Applied {
    for (;;) {
      try {
        return this.tryApplyMessages(queues, pace);
      } catch (error) {
        if (!(error instanceof TableProblem) || !this.waiting.fail(error)) throw error;
      }
    }
  }

  private tryApplyMessages(queues: Queues, pace: Pace): Applied {
    const start = this.options.clock.now();
    const prepared = this.preparation.prepare(queues, pace);
    // Acknowledgements are not urgent, so they do not compete for the lock.
    const tries = prepared.some(({ isRead }) => isRead) ? pace.tries : 1;
    const undoParked = this.waiting.undo();
    let work: ApplyTransaction | Obstacle;
    try {
      work = this.runTransaction(tries, (work) => {
        if (!this.options.restores.isCurrent) return "restore started";
        this.applyPrepared(prepared, work, pace);
      });
    } catch (error) {
      undoParked();
      this.comparisons.questions.load();
      throw error;
    }
    if (typeof work === "string") return { kind: work };
    const messages = new Map([...work.shards].map(([shard, progress]) => [shard, progress.messages]));
    this.preparation.took(messages.values().reduce((sum, count) => sum + count, 0), prepared.length);
    const ms = this.options.clock.now() - start;
    return { kind: "applied", messages, changes: work.changes, ms, isCut: work.cut !== undefined, events: work.events };
  }

  private applyPrepared(prepared: readonly Prepared[], work: ApplyTransaction, pace: Pace): void {
    const locked = this.options.clock.now();
    for (const one of prepared) {
      const progress = work.shards.get(one.shard) ?? new Progress();
      const isLate = this.options.clock.now() - locked >= pace.ms;
      // A table was parked or a repair request opened after this message was prepared, so it must be prepared again.
      const isUnread = !one.isRead && this.preparation.mustLookInside(one.shard) && takesEffect(one.delivery);
      if (work.shards.size > 0 && (isLate || isUnread)) return;
      if (!this.applyMessage(one, work, progress, locked)) return;
      work.passed(one.shard, progress, one.delivery);
      if (work.mustCommit) return;
    }
  }

  /**
   * Returns true if a queued message probably only acknowledges local entries and can therefore be delayed. A marker
   * does not qualify, because the publisher is waiting for it.
   */
  readonly onlyAcknowledges = (shard: number, { message }: Delivery): boolean => {
    const isOwn = message.origin === this.options.nodeId && message.nonce === this.options.nonce;
    return isOwn && message.kind === "changes" && message.number > 1 && !this.preparation.mustLookInside(shard);
  };

  /**
   * Stores a part, or applies the batch that the message completes. Dropped messages have no effect.
   * @returns false if the batch was split and only its first frames were applied
   */
  private applyMessage(
    { shard, delivery, frames }: Prepared,
    work: ApplyTransaction,
    progress: Progress,
    since: number,
  ): boolean {
    const { message, verdict } = delivery;
    if (!verdict.accepted) return true;
    progress.seen.set(message.origin, verdict.seen!);
    if (verdict.newEpoch) this.cursors.dropParts(shard, message.origin);
    if (!message.last) {
      this.cursors.storePart(shard, message.origin, message);
      return true;
    }
    let [taken, part] = [0, undefined as bigint | undefined];
    for (const frame of this.cursors.frames(shard, message)) {
      if (part !== undefined && (taken === frames.length || this.isTooLong(since, taken))) {
        work.cut = { shard, delivery, part };
        return false;
      }
      this.applyFrame(shard, delivery, frame.payload, frames[taken++]!, work);
      part = frame.part;
    }
    if (message.part > 1) this.cursors.dropParts(shard, message.origin);
    return true;
  }

  /** Returns true if one more frame of average duration would exceed `maxLockMs`. */
  private isTooLong(since: number, frames: number): boolean {
    const held = this.options.clock.now() - since;
    return held + held / frames > (this.options.maxLockMs ?? Infinity);
  }

  private applyFrame(
    shard: number,
    delivery: Delivery,
    payload: Uint8Array,
    { own, isRead, items: decoded }: PreparedFrame,
    work: ApplyTransaction,
  ): void {
    const { comparisons, mapping } = this;
    const { message, sequence } = delivery;
    for (const [log, { seqs }] of own?.logs ?? []) work.delete(log, seqs);
    if (!isRead && !this.preparation.mustLookInside(shard)) return;
    const items = decoded ?? decodeItems(message.kind, payload);
    for (const item of items) {
      if ("changes" in item) comparisons.hear(shard, message.origin, sequence, item.changes, mapping);
    }
    for (const item of items) {
      switch (item.kind) {
        case "rows":
          this.applyTable(item.changes, own, delivery, work);
          break;
        case "conflicts":
          this.notes.take(item.changes, message);
          break;
        case "notes":
          comparisons.applyNotes(shard, delivery, item.notes, work);
          break;
        case "repair request":
          comparisons.openRequest(shard, delivery, item, mapping, work);
          break;
        case "repair response":
          work.events.push(item);
          break;
        case "repair range":
          for (const changes of comparisons.resolveRange(shard, delivery, item, mapping, work)) {
            this.applyTable(changes, undefined, delivery, work);
          }
      }
    }
  }

  private applyTable(
    changes: TableChanges,
    own: OwnEntries | undefined,
    { message: { origin }, time }: Delivery,
    work: ApplyTransaction,
  ): void {
    this.mapping.installed.ids?.saw(changes);
    const target = this.mapping.of(changes);
    if (this.waiting.takes(changes, target, origin, () => own?.hasSomeOf(changes) === true)) return;
    if (target.kind === "skip") this.waiting.skip(changes.table, target.reason);
    else if (target.kind === "write") {
      // A node's changes never conflict with its own later changes.
      const source = origin === this.options.nodeId ? undefined : { origin, time };
      work.applyChanges(own?.notInTable(changes) ?? changes.changes, target.local, target.mapping, source);
    }
  }

  /**
   * Runs `body` in a write transaction, unless the schema or the database file has changed. Rows, ID counters, cursors and
   * acknowledgements commit together, and the in-memory state is updated after the commit.
   * @param body may return an obstacle, but only before it has written anything
   */
  private runTransaction(
    tries: number,
    body: (work: ApplyTransaction) => Obstacle | void,
  ): ApplyTransaction | Obstacle {
    const { db, arrivals } = this.options;
    const work = new ApplyTransaction(this.shards.length, this.notes);
    const write = arrivals.noting(() => {
      if (schemaVersion(db) !== this.mapping.installed.version) return "schema changed";
      if (!this.isSameFile()) return "replaced";
      const obstacle = body(work);
      if (obstacle !== undefined) return obstacle;
      this.mapping.installed.ids?.steer();
      this.moveCursors(work);
      work.finish();
    });
    const obstacle = transaction(db, "IMMEDIATE", write, tries);
    if (obstacle !== undefined) return obstacle;
    this.committed(work);
    return work;
  }

  private moveCursors({ shards, cut }: ApplyTransaction): void {
    if (cut !== undefined) {
      const { shard, part, delivery } = cut;
      this.cursors.writeHalf(shard, delivery.message.origin, part, this.cursorAt(delivery));
    }
    for (const [shard, progress] of shards) {
      progress.cursor = this.cursorAt(progress.last!);
      this.cursors.write(shard, progress.cursor);
      if (this.half.has(shard)) this.cursors.dropHalf(shard);
      for (const [origin, accepted] of progress.seen) this.cursors.writeSeen(shard, origin, accepted);
    }
  }

  private cursorAt({ sequence, data, time }: Delivery): Cursor {
    return { sequence, digest: this.options.digest(data), time };
  }

  /** Updates the in-memory state after a commit. */
  private committed({ shards, acknowledged, cut, traffic }: ApplyTransaction): void {
    this.traffic.add(traffic);
    if (cut !== undefined) this.half.add(cut.shard);
    for (const [shard, { cursor, seen }] of shards) {
      this.half.delete(shard);
      const state = this.shards[shard]!;
      state.cursor = cursor!;
      for (const [origin, accepted] of seen) state.seen.set(origin, accepted);
    }
    for (const [log, lowest] of acknowledged) {
      const name = fold(log.shape.table);
      this.options.acknowledged(name, lowest);
      this.mapping.acknowledged(name, lowest);
    }
  }

  /**
   * Runs a write transaction that does not correspond to a stream message.
   * @returns false, with nothing changed, if the schema has changed or the database file was replaced
   */
  applyOutOfBand(body: (work: ApplyTransaction) => void): boolean {
    return this.runTransaction(1, (work) => void body(work)) instanceof ApplyTransaction;
  }

  /**
   * Applies parked changes that have become applicable, in at most one transaction.
   * @returns true if the caller should call again because more changes may be ready
   */
  applyParked(pace = FULL_PACE): boolean {
    const { clock } = this.options;
    return this.waiting.applyReady((body) => {
      const result = this.runTransaction(pace.tries, (work) => {
        const locked = clock.now();
        body(work, () => clock.now() - locked >= pace.ms);
      });
      return result instanceof ApplyTransaction;
    });
  }
}
