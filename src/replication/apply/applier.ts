/**
 * Apply: lays accepted messages on the tables. Rows, cursor, accepted numbers and acknowledgements move in one
 * transaction (I2, I3). An own entry that comes back is known by its number and stamp, and by nothing else: found in its
 * change log it is deleted, and its row is in the table already; not found it is applied like anyone's.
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
  /** a batch that would hold the write lock for longer is applied in several transactions; in one without it */
  readonly maxLockMs?: number | undefined;
  readonly digest: (data: Uint8Array) => string;
  readonly arrivals: Arrivals;
  /** as they were when it was decided which messages are applied */
  readonly restores: Restores;
  /** entries of a table's log were deleted: the oldest that is left, undefined when none is */
  readonly acknowledged: (table: string, lowest: number | undefined) => void;
  /** called now and then in what takes long, outside of transactions */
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
    /** by shard, how many of its messages were passed */
    readonly messages: ReadonlyMap<number, number>;
    readonly changes: number;
    readonly ms: number;
    /** a batch was too large for one transaction, and the rest of it comes next */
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
  /** since this process started */
  readonly traffic = new Traffic();
  private readonly shards: Shard[];
  /** those of which a batch is in the tables by half */
  private readonly half: Set<number>;
  private readonly preparation: Preparation;

  constructor(private readonly options: ApplierOptions, private mapping: TableMapping) {
    this.cursors = new Cursors(options.db);
    this.waiting = new WaitingTables(options.db, mapping, options.nodeId, () => this.time, options.notice);
    this.notes = new ConflictNotes(options.db, options.nodeId, options.clock);
    this.comparisons = new Comparisons(options.db, options.nodeId, this.notes);
    this.preparation = new Preparation(options, mapping, this.cursors, this.waiting, this.comparisons);
    this.half = new Set(readHalfApplied(options.db));
    this.shards = Array.from({ length: options.shards }, (_, shard) => {
      return { cursor: this.cursors.read(shard), seen: this.cursors.readOrigins(shard) };
    });
  }

  useSchema(mapping: TableMapping): void {
    this.mapping = mapping;
    this.preparation.useSchema(mapping);
    this.waiting.useSchema(mapping);
    this.comparisons.questions.load();
  }

  /** The tables have a part of a batch: what is read from them is true of no moment. */
  get isHalfApplied(): boolean {
    return this.half.size > 0;
  }

  cursor(shard: number): Cursor {
    return this.shards[shard]!.cursor;
  }

  seen(shard: number, origin: string): Seen | undefined {
    return this.shards[shard]!.seen.get(origin);
  }

  allSeen(shard: number): ReadonlyMap<string, Seen> {
    return this.shards[shard]!.seen;
  }

  /** of the newest message that was applied, ms since 1970 */
  private get time(): number {
    return Math.trunc(this.shards.reduce((newest, { cursor }) => Math.max(newest, cursor.time), 0));
  }

  /** Does the file still hold the cursors that this process wrote? */
  isSameFile(): boolean {
    return this.cursors.standAt(this.shards);
  }

  /**
   * Applies as much of the queues as fits one transaction. Throws what SQLite throws (busy, full); nothing has changed
   * then.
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
    // what only acknowledges can wait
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
      // a table was parked since it was prepared: its changes wait behind the others
      const isUnread = !one.isRead && this.preparation.mustLookInside(one.shard) && takesEffect(one.delivery);
      if (work.shards.size > 0 && (isLate || isUnread)) return;
      if (!this.applyMessage(one, work, progress, locked)) return;
      work.passed(one.shard, progress, one.delivery);
      if (work.mustCommit) return;
    }
  }

  /** Does a message that waits acknowledge own entries, and most likely nothing else? Not so a marker: the publisher waits. */
  readonly onlyAcknowledges = (shard: number, { message }: Delivery): boolean => {
    const isOwn = message.origin === this.options.nodeId && message.nonce === this.options.nonce;
    return isOwn && message.kind === "changes" && message.number > 1 && !this.preparation.mustLookInside(shard);
  };

  /** @returns whether all of it was taken, or a batch was cut, as nothing but a very large one is */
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

  /** Would another frame hold the lock for too long? */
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
   * One transaction outside of the streams' order.
   * @returns false, with nothing changed, when schema or file are not as this process left them
   */
  applyOutOfBand(body: (work: ApplyTransaction) => void): boolean {
    return this.runTransaction(1, (work) => void body(work)) instanceof ApplyTransaction;
  }

  /**
   * Lays on changes that waited for a schema which is there now, in one transaction.
   * @returns whether there may be more to do at once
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
