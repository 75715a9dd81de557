/**
 * Apply: lays accepted messages on the tables. Rows, cursor, accepted numbers and acknowledgements move in one
 * transaction (I2, I3). An own entry that comes back is known by its number and stamp, and by nothing else: found in its
 * change log it is deleted, and its row is in the table already; not found it is applied like anyone's.
 */
import type { Delivery, Seen } from "../../wire/acceptance.ts";
import type { TableChanges } from "../../wire/change.ts";
import { decodeFrame } from "../../wire/message_codec.ts";
import { PIECES_SHAPE } from "../../wire/verify_codec.ts";
import type { Database } from "../../core/database_interface.ts";
import { ConflictNotes } from "./conflict_recorder.ts";
import { type ComparisonNews, Comparisons } from "./repair_messages.ts";
import type { OwnEntries } from "./acknowledgements.ts";
import { FULL_PACE, type Pace } from "./throttle.ts";
import { Preparation, type Prepared, type PreparedFrame, takesEffect } from "./prepare.ts";
import type { Queues } from "./shard_queues.ts";
import type { Clock } from "../../core/runtime_interface.ts";
import type { Arrivals } from "../../sqlite/writer/change_feed_table.ts";
import { CONFLICT_SHAPE } from "../../sqlite/metadata/conflicts.ts";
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
  /** about tables that nodes compare */
  readonly news: ComparisonNews;
}

export type Applied =
  /** the schema is not as install left it: nothing was done */
  | { readonly kind: "schema changed" }
  /** the cursor is not where this process left it: the file was replaced */
  | { readonly kind: "replaced" }
  | {
    readonly kind: "applied";
    /** by shard, how many of its messages were passed */
    readonly messages: ReadonlyMap<number, number>;
    readonly changes: number;
    readonly ms: number;
    /** a batch was too large for one transaction, and the rest of it comes next */
    readonly isCut: boolean;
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
  private mapping!: TableMapping;

  constructor(private readonly options: ApplierOptions, shards: number) {
    this.cursors = new Cursors(options.db);
    this.waiting = new WaitingTables(options.db, options.nodeId, () => this.time, options.notice);
    this.notes = new ConflictNotes(options.db, options.nodeId, options.clock);
    this.comparisons = new Comparisons(options.db, options.nodeId, options.news, this.notes);
    this.preparation = new Preparation(options, this.cursors, this.waiting, this.comparisons);
    this.half = new Set(readHalfApplied(options.db));
    this.shards = Array.from({ length: shards }, (_, shard) => {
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
  apply(queues: Queues, pace = FULL_PACE): Applied {
    for (;;) {
      try {
        return this.tryApply(queues, pace);
      } catch (error) {
        if (!(error instanceof TableProblem) || !this.waiting.fail(error)) throw error;
      }
    }
  }

  private tryApply(queues: Queues, pace: Pace): Applied {
    const start = this.options.clock.now();
    const prepared = this.preparation.prepare(queues, pace);
    // what only acknowledges can wait
    const tries = prepared.some(({ isRead }) => isRead) ? pace.tries : 1;
    const work = new ApplyTransaction(this.shards.length, this.notes);
    const undoParked = this.waiting.undo();
    try {
      const body = this.options.arrivals.noting(() => {
        if (schemaVersion(this.options.db) !== this.mapping.installed.version) return "schema changed" as const;
        if (!this.isSameFile()) return "replaced" as const;
        // a restore has begun: what comes now goes under it
        if (!this.options.restores.isCurrent) return "schema changed" as const;
        this.takeSome(prepared, work, pace);
        this.moveCursors(work);
        work.finish();
        return undefined;
      });
      const obstacle = transaction(this.options.db, "IMMEDIATE", body, tries);
      if (obstacle !== undefined) return { kind: obstacle };
    } catch (error) {
      undoParked();
      this.comparisons.undo();
      throw error;
    }
    this.committed(work);
    this.comparisons.committed();
    const messages = new Map([...work.shards].map(([shard, progress]) => [shard, progress.messages]));
    this.preparation.took(messages.values().reduce((sum, count) => sum + count, 0), prepared.length);
    const ms = this.options.clock.now() - start;
    return { kind: "applied", messages, changes: work.changes, ms, isCut: work.cut !== undefined };
  }

  private takeSome(prepared: readonly Prepared[], work: ApplyTransaction, pace: Pace): void {
    const locked = this.options.clock.now();
    for (const one of prepared) {
      const progress = work.shards.get(one.shard) ?? new Progress();
      const isLate = this.options.clock.now() - locked >= pace.ms;
      // a table was parked since it was prepared: its changes wait behind the others
      const isUnread = !one.isRead && this.preparation.mustLookInside(one.shard) && takesEffect(one.delivery);
      if (work.shards.size > 0 && (isLate || isUnread)) return;
      if (!this.take(one, work, progress, locked)) return;
      work.passed(one.shard, progress, one.delivery);
      // nodes read a piece of a table as it is at this place of the stream
      if (this.comparisons.isAsked) return;
    }
  }

  /** Does a message that waits acknowledge own entries, and most likely nothing else? Not so a marker: the publisher waits. */
  readonly onlyAcknowledges = (shard: number, { message }: Delivery): boolean => {
    const isOwn = message.origin === this.options.nodeId && message.nonce === this.options.nonce;
    return isOwn && message.kind === "changes" && message.number > 1 && !this.preparation.mustLookInside(shard);
  };

  /** @returns whether all of it was taken, or a batch was cut, as nothing but a very large one is */
  private take(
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
      this.takeFrame(shard, delivery, frame.payload, frames[taken++]!, work);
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

  private takeFrame(
    shard: number,
    delivery: Delivery,
    payload: Uint8Array,
    { own, isRead, tables }: PreparedFrame,
    work: ApplyTransaction,
  ): void {
    const { message: { origin, kind }, sequence } = delivery;
    for (const [log, { seqs }] of own?.logs ?? []) work.delete(log, seqs);
    if (kind !== "changes") {
      this.applyTables(this.comparisons.take(shard, delivery, payload, this.mapping), undefined, work, delivery, shard);
    } else if (isRead || this.preparation.mustLookInside(shard)) {
      const some = tables ?? decodeFrame(payload);
      for (const changes of some) this.comparisons.hear(shard, origin, sequence, changes, this.mapping);
      this.applyTables(some, own, work, delivery, shard);
    }
  }

  private applyTables(
    tables: readonly TableChanges[],
    own: OwnEntries | undefined,
    work: ApplyTransaction,
    { message, sequence, time }: Delivery,
    shard: number,
  ): void {
    const { origin } = message;
    // what this node has said itself is no conflict
    const source = origin === this.options.nodeId ? undefined : { origin, time };
    for (const changes of tables) {
      if (changes.table === PIECES_SHAPE.table) {
        this.comparisons.takeNotes(shard, origin, sequence, changes);
        continue;
      }
      if (changes.table === CONFLICT_SHAPE.table) {
        this.notes.take(changes, message);
        continue;
      }
      this.mapping.installed.ids?.saw(changes);
      const target = this.mapping.of(changes);
      if (this.waiting.takes(changes, target, origin, () => own?.hasSomeOf(changes) === true)) continue;
      if (target.kind === "skip") this.waiting.skip(changes.table, target.reason);
      else if (target.kind === "write") {
        work.lay(own?.notInTable(changes) ?? changes.changes, target.local, target.mapping, source);
      }
    }
  }

  private moveCursors({ shards, cut }: ApplyTransaction): void {
    this.mapping.installed.ids?.steer();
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
  layApart(body: (work: ApplyTransaction) => void): boolean {
    const work = new ApplyTransaction(this.shards.length, this.notes);
    const laying = this.options.arrivals.noting(() => {
      if (schemaVersion(this.options.db) !== this.mapping.installed.version || !this.isSameFile()) return false;
      body(work);
      work.finish();
      return true;
    });
    const isDone = transaction(this.options.db, "IMMEDIATE", laying);
    if (isDone) this.committed(work);
    return isDone;
  }

  /**
   * Lays on changes that waited for a schema which is there now, in one transaction.
   * @returns whether there may be more to do at once
   */
  layParked(pace = FULL_PACE): boolean {
    const { clock, arrivals, db } = this.options;
    return this.waiting.lay((body) => {
      const work = new ApplyTransaction(this.shards.length, this.notes);
      const laying = arrivals.noting(() => {
        const locked = clock.now();
        if (schemaVersion(db) !== this.mapping.installed.version || !this.isSameFile()) return false;
        body(work, () => clock.now() - locked >= pace.ms);
        this.mapping.installed.ids?.steer();
        return true;
      });
      return transaction(db, "IMMEDIATE", laying, pace.tries);
    });
  }
}
